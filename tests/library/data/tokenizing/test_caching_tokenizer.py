"""A turn or a word is tokenized about once, and the result is that for the whole text."""

from collections.abc import Sequence
from random import Random

import pytest
from family_templates import FAMILY_TEMPLATES, QWEN3
from tokenizers import AddedToken, Regex, Tokenizer, models, normalizers, processors, trainers
from tokenizers import pre_tokenizers as pre
from transformers import PreTrainedTokenizerBase, PreTrainedTokenizerFast

from benchmarks.harness.asked_as_trained import reasoning_chat
from p2pdiloco.data.chat.rendering import ChatTemplate
from p2pdiloco.data.records import Conversation, DataReport
from p2pdiloco.data.tokenizing import caching_tokenizer
from p2pdiloco.data.tokenizing.caching_tokenizer import CachingTokenizer
from p2pdiloco.data.tokenizing.examples import to_examples
from p2pdiloco.spec import DataSpec

CHAT = [
    {"role": "user", "content": " Où est 東京? "},
    {"role": "assistant", "content": "Far away.\n"},
    {"role": "user", "content": "Thanks"},
    {"role": "assistant", "content": "😀"},
]


@pytest.fixture
def tokenized(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Collects the texts that reach the tokenizer."""
    seen: list[str] = []
    tokenize = caching_tokenizer._rows_of_whole

    def spy(tokenizer: PreTrainedTokenizerBase, texts: Sequence[str]) -> list[bytes]:
        seen.extend(texts)
        return tokenize(tokenizer, texts)

    monkeypatch.setattr(caching_tokenizer, "_rows_of_whole", spy)
    return seen


def assert_same_as_whole(tokenizer: PreTrainedTokenizerBase) -> None:
    text = str(tokenizer.apply_chat_template(CHAT, tokenize=False))
    turns = CachingTokenizer(tokenizer, ChatTemplate(tokenizer, DataReport()).ending())
    for end in range(len(text) + 1):
        [whole] = tokenizer([text[:end]], add_special_tokens=False).encodings
        [joined] = turns.encode([text[:end]])
        assert joined.ids.tolist() == whole.ids
        assert list(map(tuple, joined.offsets.tolist())) == whole.offsets


@pytest.mark.parametrize("name", FAMILY_TEMPLATES)
def test_every_start_of_a_chat_gets_the_tokens_of_the_whole_text(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(caching_tokenizer, "CHARACTERS_KEPT", 200)
    assert_same_as_whole(FAMILY_TEMPLATES[name].tokenizer())


@pytest.mark.parametrize(
    "token",
    [
        AddedToken("<|im_end|>", lstrip=True, normalized=False),
        AddedToken("<|im_end|>", rstrip=True, normalized=False),
        AddedToken("<|im_end|>", single_word=True, normalized=False),
        AddedToken("Thanks<|", normalized=False),
    ],
    ids=["lstrip", "rstrip", "single word", "overlap"],
)
def test_a_token_that_depends_on_its_neighbours_stays_the_same(token: AddedToken) -> None:
    tokenizer = QWEN3.tokenizer()
    tokenizer.add_tokens([token])
    assert_same_as_whole(tokenizer)


BYTES = pre.ByteLevel(add_prefix_space=False, use_regex=False)
WORDS = pre.ByteLevel(add_prefix_space=False)
LETTERS = Regex(r"[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s+(?!\S)|\s+")
KINDS: dict[str, tuple[bool, dict[str, object], list[AddedToken]]] = {
    "bytes in words": (True, {"pre_tokenizer": WORDS}, []),
    "prefix space": (True, {"pre_tokenizer": pre.ByteLevel()}, []),
    "own pattern": (
        True,
        {
            "normalizer": normalizers.NFC(),
            "pre_tokenizer": pre.Sequence([pre.Split(LETTERS, "isolated"), BYTES]),
        },
        [],
    ),
    "metaspace": (True, {"pre_tokenizer": pre.Metaspace(prepend_scheme="first")}, []),
    "no blanks": (True, {"pre_tokenizer": pre.BertPreTokenizer()}, []),
    "greedy tag": (True, {"pre_tokenizer": WORDS}, [AddedToken("<x>", lstrip=True, rstrip=True)]),
    "greedy word": (False, {"pre_tokenizer": WORDS}, [AddedToken("be", rstrip=True)]),
    "added phrase": (False, {"pre_tokenizer": WORDS}, [AddedToken("to be")]),
    "across words": (False, {"pre_tokenizer": BYTES}, []),
    "blank after": (False, {"pre_tokenizer": pre.Split(" ", "merged_with_previous")}, []),
    "runs of others": (False, {"pre_tokenizer": pre.Split(Regex(r" ?\w+|\W+"), "isolated")}, []),
    "prepended": (False, {"normalizer": normalizers.Prepend("_")}, []),
    "stripped": (False, {"normalizer": normalizers.Strip(), "pre_tokenizer": WORDS}, []),
    "trimmed": (False, {"pre_tokenizer": WORDS, "post_processor": processors.ByteLevel()}, []),
}
"""For each kind of tokenizer: whether its words can be cached, its steps, and its added tokens."""


@pytest.mark.parametrize("kind", KINDS)
def test_any_kind_of_tokenizer_gives_the_tokens_of_the_whole_text(
    kind: str, tokenized: list[str]
) -> None:
    is_cached, steps, added = KINDS[kind]
    parts = [*"    \n\t.,'>1é東😀\u0301\u00a0\x1c", " to", " be", "or", "'s", "1234", "<x>", "\r\n"]
    random = Random(0)
    texts = ["".join(random.choices(parts, k=random.randrange(30))) for _ in range(500)]
    backend = Tokenizer(models.BPE(unk_token="?"))
    for name, step in steps.items():
        setattr(backend, name, step)
    trainer = trainers.BpeTrainer(vocab_size=400, special_tokens=["?"], show_progress=False)
    backend.train_from_iterator(texts, trainer)
    backend.add_tokens(added)
    cache = CachingTokenizer(PreTrainedTokenizerFast(tokenizer_object=backend))
    tokenized.clear()
    for ours, whole in zip(cache.encode(texts), backend.encode_batch(texts), strict=True):
        assert ours.ids.tolist() == whole.ids
        assert list(map(tuple, ours.offsets.tolist())) == whole.offsets
    assert (sum(map(len, tokenized)) < sum(map(len, texts))) == is_cached


@pytest.mark.parametrize("length", [1024, 16384], ids=["split", "whole"])
def test_a_chat_of_many_answers_is_tokenized_about_once(length: int, tokenized: list[str]) -> None:
    chat = reasoning_chat(30, 40)
    tokenizer = QWEN3.tokenizer()
    data = DataSpec(sequence_length=length, long_rows="split", prefix_trees=False)
    records = iter([Conversation(chat["messages"], "")])
    assert len(list(to_examples(records, data, "chat", tokenizer, DataReport())[1])) == 30
    assert 0 < sum(map(len, tokenized)) < 1.5 * len(str(chat))
