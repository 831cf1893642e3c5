"""Finds the classes in a classifier's answers, and warns of classes with several spellings."""

import json
import re
import unicodedata
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from decimal import Decimal

from p2pdiloco.data.records import Answers, Conversation

CLASSES_MAX = 2000
"""The most distinct answers that are counted separately. Few sets of intents or topics have a tenth
as many."""

CLASS_CHARACTERS_MAX = 120
"""The longest answer that can be the name of a class."""

OTHERS_SHARE_MAX = 0.1
"""The most answers that are not classes, such as those of damaged rows, that a classifier's data
may have, relative to the answers that are classes."""

GROUPS_SHOWN = 5
SPELLINGS_SHOWN = 4
"""The most classes, and spellings of each, that a warning shows, so that it stays a few lines long.
`check --json` lists all classes."""

_NUMBER = re.compile(r"[-+]?\d+(\.\d+)?", re.ASCII)
_MEANINGFUL = re.compile(r"(^-(?=\d)|(?<=\d)[.,:/-](?=\d)|(?<=^\w)-$|[#%*])")
"""Punctuation that tells classes apart, as in -1, 1.5, A- and C#."""


def count_answer(conversation: Conversation, answers: Answers) -> None:
    """Counts the conversation's last answer in `answers`, or each label if the answer is a list."""
    if conversation.rejected:
        return
    answer = str(conversation.messages[-1].get("content") or "")
    for label in _labels(answer):
        _count(label, 1, answers)


def add_answers(answers: Answers, later: Answers) -> None:
    """Adds the counts of a later part of the data."""
    answers.num_others += later.num_others
    for label, count in later.counts.items():
        _count(label, count, answers)


def classes_among(answers: Answers) -> dict[str, int]:
    """Returns the number of examples of each class, largest first.

    The result is empty if the answers do not look like classes, for example if they seldom repeat.
    """
    counts = answers.counts
    total = sum(counts.values())
    num_classes = len({_folded(answer) for answer in counts})
    answers_repeat = 2 * num_classes <= total
    if len(counts) < 2 or not answers_repeat or answers.num_others > OTHERS_SHARE_MAX * total:
        return {}
    return dict(sorted(counts.items(), key=lambda item: -item[1]))


def spelling_warnings(classes: Mapping[str, int]) -> Iterator[str]:
    """Warns of classes that differ only in letter case, blanks or punctuation."""
    spellings = defaultdict[str, list[str]](list)
    for name, count in classes.items():
        spellings[_folded(name)].append(f"{name!r} ({count:,})")
    groups = [" and ".join(same[:SPELLINGS_SHOWN]) for same in spellings.values() if len(same) > 1]
    if groups:
        num_more = len(groups) - GROUPS_SHOWN
        more = f"; and {num_more:,} more" if num_more > 0 else ""
        yield (
            "some classes differ only in case, blanks or punctuation, and are learnt as different "
            f"answers: {'; '.join(groups[:GROUPS_SHOWN])}{more}. If they mean the same, spell them "
            "alike"
        )


def _count(label: str, count: int, answers: Answers) -> None:
    has_room = label in answers.counts or len(answers.counts) < CLASSES_MAX
    if has_room and 0 < len(label) <= CLASS_CHARACTERS_MAX:
        answers.counts[label] = answers.counts.get(label, 0) + count
    else:
        answers.num_others += count


def _labels(answer: str) -> list[str]:
    """Returns the labels in a JSON list.

    Any other answer, even an empty list, is a single label.
    """
    if answer.startswith("["):
        with suppress(ValueError, RecursionError):
            items = json.loads(answer)
            if items and all(isinstance(item, str | int) for item in items):
                return list(dict.fromkeys(map(str, items)))
    return [answer]


def _folded(name: str) -> str:
    """Returns the form in which the spellings of one class are equal."""
    name = unicodedata.normalize("NFKC", name).casefold().strip()
    if _NUMBER.fullmatch(name):
        return str(Decimal(name).as_integer_ratio())
    # The split leaves the meaningful punctuation at the odd indexes, where it is kept.
    pieces = _MEANINGFUL.split(name)
    pieces[::2] = ["".join(filter(_is_written, piece)) for piece in pieces[::2]]
    return "".join(pieces) or name


def _is_written(character: str) -> bool:
    """Returns whether a character is visible and is not punctuation."""
    return unicodedata.category(character)[0] not in "PZC"
