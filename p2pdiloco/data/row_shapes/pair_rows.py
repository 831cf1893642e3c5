"""Judges whether a preference pair has a prompt.

A row without a prompt column may hold its prompt at the start of both sides. It may also have it in
a column of an unusual name, and two answers often begin with the same words by chance.
"""

import re
import shlex
from bisect import bisect_left
from collections.abc import Sequence

from p2pdiloco.data.cells import NAME_CHARACTERS_MAX, abridged
from p2pdiloco.data.chat.conversations import Cells, holds_messages
from p2pdiloco.data.column_names import CHOSEN
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import Conversation, Document, Record

NO_PROMPT = "chosen and rejected have no prompt"
"""The beginning of every cause for which a pair without a prompt is skipped."""

PROMPT_WORDS_MIN = 3
PROMPT_BYTES_MIN = 20
"""A start that both sides share is more likely chance than a prompt if it is below both limits, as
"I am" is. The limit in bytes is for languages that put no spaces between words."""

_NOTE = re.compile(
    "chosen|rejected|preferred"
    "|(^|_)(reason|rationale|explanation|justification|annotator|rater|labell?er)s?$"
)


def is_a_note(name: str) -> bool:
    """Returns whether a column only comments on the answers, as `score_chosen` does."""
    return name not in CHOSEN and bool(_NOTE.search(name))


def share_a_prompt(chosen: str, rejected: str) -> bool:
    """Returns whether two texts share a start that is too long to be chance.

    A short start such as "3+1=" also counts if it makes up most of both texts.
    """
    start = chosen[: num_shared(chosen, rejected)].strip()
    return not _is_short(start) or 2 * len(start) > max(len(chosen), len(rejected))


def missing_prompt(
    chosen: Record, rejected: Record, unused: Cells, system: str | None
) -> str | None:
    """Returns why the pair has no prompt, or None if it has one.

    A system message or a word or two is the prompt only if none of the `unused` columns could be.
    The spec's `system` message never is.
    """
    if isinstance(chosen, Document):
        other = rejected.text if isinstance(rejected, Document) else ""
        if share_a_prompt(chosen.text, other):
            return None
        prompt = chosen.text[: num_shared(chosen.text, other)].strip()
    elif _said_by("user", chosen):
        return None
    else:
        prompt = _said_by("system", chosen).removeprefix((system or "").strip())
    column = _likely_prompt(unused, prompt)
    return f"{NO_PROMPT}; {_advice(column)}" if column or not prompt else None


def num_shared(first: Sequence[object], *others: Sequence[object]) -> int:
    """Returns the length of the common prefix of sequences of one type."""

    def differ_by(index: int) -> bool:
        return any(other[: index + 1] != first[: index + 1] for other in others)

    return bisect_left(range(len(first)), True, key=differ_by)


def _is_short(text: str) -> bool:
    return len(text.split()) < PROMPT_WORDS_MIN and len(text.encode()) < PROMPT_BYTES_MIN


def _said_by(role: str, chat: Conversation) -> str:
    return "".join(str(each["content"]) for each in chat.messages if each["role"] == role).strip()


def _likely_prompt(unused: Cells, prompt: str) -> str | None:
    """Returns the longest column of prose or messages that `prompt` does not contain."""
    lengths = {}
    for name, value in unused.items():
        text = value.strip() if isinstance(value, str) else ""
        if is_a_note(name):
            continue
        if name == "source" and _is_short(text):
            continue  # A short value names an origin. A longer one may be a text to translate.
        is_prose = " " in text or not text.isascii()
        if holds_messages(value) or (is_prose and text not in prompt):
            lengths[name] = len(str(value))
    return max(lengths, key=lengths.__getitem__, default=None)


def _advice(column: str | None) -> str:
    if column is None:
        return "if a column holds the prompt, name it with --prompt-column (data.prompt_column)"
    name = shlex.quote(shown(abridged(column, NAME_CHARACTERS_MAX)))
    return f"if it is in column {name}, add --prompt-column {name} (data.prompt_column)"
