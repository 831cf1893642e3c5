"""A turn is tokenized about once, and the result is that for the whole text."""

from unittest.mock import patch

import pytest
from family_templates import FAMILY_TEMPLATES, QWEN3
from tokenizers import AddedToken
from transformers import PreTrainedTokenizerBase

from benchmarks.harness.asked_as_trained import reasoning_chat
from p2pdiloco.data.chat import turn_tokenizer
from p2pdiloco.data.chat.rendering import ChatTemplate
from p2pdiloco.data.chat.turn_tokenizer import TurnTokenizer
from p2pdiloco.data.records import Conversation, DataReport
from p2pdiloco.data.tokenizing.examples import to_examples
from p2pdiloco.spec import DataSpec

CHAT = [
    {"role": "user", "content": " Où est 東京? "},
    {"role": "assistant", "content": "Far away.\n"},
    {"role": "user", "content": "Thanks"},
    {"role": "assistant", "content": "😀"},
]


def assert_same_as_whole(tokenizer: PreTrainedTokenizerBase) -> None:
    text = str(tokenizer.apply_chat_template(CHAT, tokenize=False))
    turns = TurnTokenizer(tokenizer, ChatTemplate(tokenizer, DataReport()).ending())
    for end in range(len(text) + 1):
        [whole] = tokenizer([text[:end]], add_special_tokens=False).encodings
        [joined] = turns.encode([text[:end]])
        assert joined.ids.tolist() == whole.ids
        assert list(map(tuple, joined.offsets.tolist())) == whole.offsets
        assert turns.count([text[:end]]) == [len(whole)]


@pytest.mark.parametrize("name", FAMILY_TEMPLATES)
def test_every_start_of_a_chat_gets_the_tokens_of_the_whole_text(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(turn_tokenizer, "CHARACTERS_KEPT", 200)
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


@pytest.mark.parametrize("length", [1024, 16384], ids=["split", "whole"])
def test_a_chat_of_many_answers_is_tokenized_about_once(length: int) -> None:
    chat = reasoning_chat(30, 40)
    tokenizer = QWEN3.tokenizer()
    data = DataSpec(sequence_length=length, long_rows="split", prefix_trees=False)
    records = iter([Conversation(chat["messages"], "")])
    kind = type(tokenizer)
    with patch.object(kind, "__call__", autospec=True, side_effect=kind.__call__) as spy:
        assert len(list(to_examples(records, data, "chat", tokenizer, DataReport())[1])) == 30
    num_tokenized = sum(len(text) for call in spy.call_args_list for text in call.args[1])
    assert 0 < num_tokenized < 1.5 * len(str(chat))
