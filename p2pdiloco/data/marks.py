"""Reads the fields, such as `weight`, that mark whether a row, message or part is learnt."""

import re
from collections.abc import Mapping
from functools import lru_cache

from pydantic import JsonValue

from p2pdiloco.data.cells import as_stored
from p2pdiloco.data.limits import NAMES_REMEMBERED, RowError

VERDICTS = ("label", "kto_tag", "desirable", "is_desirable", "undesirable")
"""The marks that judge an answer, as in data for KTO."""

_LEARN = re.compile(
    r"(loss|sample)?weight|(step)?lossmask|lossscale|(compute|calculate|has)?loss"
    r"|(is|do|should|usefor)?(train|learn)(ing|able|on)?|label|ktotag|(is)?desirable"
)
_LEAVE_OUT = re.compile(
    r"(is)?(masked|ignored?|skip|excluded?)|undesirable"
    r"|(no|donot|dont|skip|ignore|mask|excludefrom)(loss|train|training|learn)"
)
_WORDS = {
    **dict.fromkeys(("true", "yes", "good", "desirable", "chosen", "correct"), True),
    **dict.fromkeys(("false", "no", "bad", "undesirable", "rejected", "incorrect", "wrong"), False),
}
_RATINGS = {
    word: is_good
    for is_good, words in {
        True: "positive pos thumbsup up 👍 upvote like liked accept accepted approved pass passed "
        "success helpful preferred valid right ok",
        False: "negative neg thumbsdown down 👎 downvote dislike disliked reject fail failed "
        "failure unhelpful nothelpful dispreferred invalid poor",
    }.items()
    for word in words.split()
}
NUMBER = re.compile(r"[-+]?\d{1,20}(\.\d{0,20})?")


def read_marks(fields: Mapping[str, JsonValue]) -> dict[str, bool]:
    """Returns the fields that are marks, each with whether it says to learn.

    A field whose value is neither yes nor no, such as a weight of 0.5, is left out. Raises RowError
    for a mask, which says what to learn in a way that cannot be followed.
    """
    marks: dict[str, bool] = {}
    for name, value in fields.items():
        if name.endswith("mask") and may_mark(name):
            _require_no_mask(name, value)
        meaning = mark_meaning(name)
        if meaning is None:
            continue
        said = truth(value)
        if said is not None:
            marks[name] = said == meaning
    return marks


def may_mark(name: str) -> bool:
    """Returns whether `read_marks` looks at a field of this name."""
    return name == "mask" or mark_meaning(name) is not None


def _require_no_mask(name: str, value: JsonValue) -> None:
    if isinstance(value, list) and value:
        raise RowError(f"{name} is a list, but only whole rows, messages and parts can be marked")
    if name == "mask" and truth(value) is not None:
        raise RowError(
            "some trainers learn what has a mask of 1, and others what has 0; rename mask to train "
            "or to masked"
        )


@lru_cache(NAMES_REMEMBERED)
def mark_meaning(name: str) -> bool | None:
    """Returns the value with which a mark of this name says to learn, or None if it is no mark."""
    letters = re.sub("[-_]", "", name)
    if _LEARN.fullmatch(letters):
        return True
    if _LEAVE_OUT.fullmatch(letters):
        return False
    return None


def label_truth(value: JsonValue) -> bool | None:
    """Is like `truth`, with the further words of ratings, for a `label` that may be a verdict."""
    word = re.sub("[-_ ]", "", str(value)[:50].lower())
    return _RATINGS.get(word, truth(value))


def truth(value: JsonValue) -> bool | None:
    """Interprets a value as yes or no, or returns None if it is neither.

    True and 1 mean yes. False, 0 and negative numbers mean no. The value may also be text, as in a
    CSV file, including words such as "good" and "bad".
    """
    value = as_stored(value)
    if isinstance(value, str):
        word = value[:50].strip().lower()
        return truth(float(word)) if NUMBER.fullmatch(word) else _WORDS.get(word)
    if isinstance(value, int | float) and (value == 1 or value <= 0):
        return value == 1
    return None
