"""A prompt comes back as it was given, beside the tokens that the model has read."""

import json

import pytest

from p2pdiloco.rollout.request import Token
from p2pdiloco_daemon.system.processes.channel import is_too_large
from p2pdiloco_daemon.training.rl.openai.requests import QUESTION_BYTES_MAX
from p2pdiloco_daemon.training.rl.worker.answers import Echo
from p2pdiloco_daemon.training.rl.worker.detokenizer import Detokenizer


@pytest.mark.parametrize(
    ("text", "read", "expected"),
    [
        ("aéb", "aéb", ["a", "", "é", "b"]),
        ("ab", " ab", ["", "a", "b"]),
        ("", "ab", ["a", "b"]),
        ("ab\x04c", "abc", ["a", "b", "c"]),
        ("AB", "ab", ["a", "b"]),
        ("ab" + "\x04" * (QUESTION_BYTES_MAX - 2), "ab", ["a", "b"]),
    ],
    ids=["same", "added", "tokens", "dropped", "changed", "mostly dropped"],
)
def test_what_the_tokenizer_does_to_a_text_shifts_no_token(
    text: str, read: str, expected: list[str]
) -> None:
    tokens = list(read.encode())
    echo = Echo(Detokenizer(), 1, tokens, text)
    messages = [each for token in tokens[1:] for each in echo.messages([Token(token, -1.0, 0)])]
    assert not any(map(is_too_large, messages))
    assert "".join(each.text for each in messages) == (text or read)
    assert [entry[0] for each in messages for entry in json.loads(each.entries)] == expected
