"""Tokenizers load or are refused, and documents become the tokens that the model expects."""

import json
from pathlib import Path

import pytest
from token_builders import chatml, small_tokenizer, turns
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import PreTrainedTokenizerBase, PreTrainedTokenizerFast

from p2pdiloco.data.records import Conversation, DataReport, Document, Record
from p2pdiloco.data.tokenizing.examples import to_examples
from p2pdiloco.data.tokenizing.preparation import Preparation
from p2pdiloco.data.tokenizing.tokenizer import byte_tokenizer, is_byte_tokenizer, load_tokenizer
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec


def texts(tokenizer: PreTrainedTokenizerBase, *records: Record) -> list[str]:
    examples = list(to_examples(iter(records), DataSpec(), "text", tokenizer, DataReport())[1])
    assert all(len(e.tokens) == e.is_target.sum() <= 128 for e in examples)
    return [str(tokenizer.decode(example.tokens)) for example in examples]


def test_a_saved_byte_tokenizer_reads_a_file_as_bytes(tmp_path: Path) -> None:
    byte_tokenizer().save_pretrained(tmp_path)
    tokenizer = load_tokenizer(str(tmp_path))
    (tmp_path / "a.txt").write_text("Le café", encoding="utf-8")
    data = DataSpec(source="files", paths=("a.txt",))
    task, (example,) = Preparation(data, None, tokenizer, tmp_path, DataReport()).examples()
    assert is_byte_tokenizer(tokenizer)
    assert (task, example.tokens.tolist()) == ("text", list("Le café".encode()))


@pytest.mark.parametrize("model_type", ["gpt2", "bert", "llama", "qwen2", "t5", "gemma", "mbart"])
def test_a_folder_without_tokenizer_files_is_refused(tmp_path: Path, model_type: str) -> None:
    (tmp_path / "config.json").write_text(json.dumps({"model_type": model_type}), encoding="utf-8")
    with pytest.raises(UserError, match=r"data\.tokenizer"):
        load_tokenizer(str(tmp_path))


def test_a_template_file_is_saved_with_the_tokenizer(tmp_path: Path) -> None:
    path = tmp_path / "mine.jinja"
    with pytest.raises(UserError, match=r"mine\.jinja"):
        load_tokenizer("bytes", path)
    path.write_text(chatml(), encoding="utf-8-sig")
    load_tokenizer("bytes", path).save_pretrained(tmp_path)
    assert load_tokenizer(str(tmp_path)).chat_template == chatml()


def test_mostly_unknown_text_is_refused() -> None:
    backend = Tokenizer(models.WordLevel({"[UNK]": 0, "a": 1}, "[UNK]"))
    backend.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, unk_token="[UNK]")
    with pytest.raises(UserError, match=r"75% .* row 3"):
        texts(tokenizer, Document("a b c d", "row 3"))


@pytest.mark.parametrize("text", ["one", "<s>one</s>"])
def test_a_document_has_one_start_and_one_end_token(text: str) -> None:
    assert texts(small_tokenizer(), Document(text, "")) == ["<s>one</s>"]


def test_a_document_that_breaks_off_stays_apart_from_the_next() -> None:
    documents = Document("a", "", is_last=False), Document("b", "", is_last=False)
    assert texts(small_tokenizer(), *documents) == ["<s>a</s>", "<s>b</s>"]


@pytest.mark.parametrize("unit", ["An Apple é🙂.\n\n", "日本語"])
def test_pieces_of_a_long_document_join_up_and_keep_characters_whole(unit: str) -> None:
    text = unit * (50_000 // len(unit))
    pieces = Document(text[:1001], "", is_last=False), Document(text[1001:], "", is_first=False)
    assert "".join(texts(byte_tokenizer(), *pieces)) == text
    assert "".join(texts(small_tokenizer(leading_space=True), *pieces)) == f"<s> {text}</s>"


def test_the_text_task_learns_all_of_a_conversation() -> None:
    chat = Conversation(turns("Q", "A"), "")
    rendered = "<s><go>user\nQ<end>\n<go>assistant\nA<end>\n</s>"
    assert texts(byte_tokenizer(), chat) == ["Q\n\nA"]
    assert texts(small_tokenizer(chatml()), chat) == [rendered]


@pytest.mark.parametrize(
    ("size", "task", "count", "named"), [(1, "chat", 1, "notes"), (99, "text", 2, "chats")]
)
def test_the_minority_in_mixed_data_is_reported(
    size: int, task: str, count: int, named: str
) -> None:
    records: list[Record] = [Document("x" * size, "notes"), Conversation(turns("Q", "A"), "chats")]
    report = DataReport()
    found, examples = to_examples(
        iter(records), DataSpec(), None, small_tokenizer(chatml()), report
    )
    assert (found, len(list(examples))) == (task, count)
    assert report.lines()[0].endswith(named)
