"""Rejoins an invite that the shell has split, before options are parsed.

A shell splits a wrapped invite into several words, of which any may start with a dash. People also
paste the whole command, behind the one that they have typed.
"""

import re
import sys
from collections.abc import Sequence
from contextlib import suppress

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.membership.invite import PREFIX, find_invite, mentions_invite

WORDS_MAX = 128
"""The longest invite, wrapped at 40 columns and quoted in a mail."""

_LEADING_WORD = re.compile(r"[$>%#*•-]|.*p2pdiloco|join|doctor|relay|invite:?", re.IGNORECASE)
_PUNCTUATION = re.compile(r"[^\w-]*")
_OPTION = re.compile(r"(?<!\S)--[a-z][a-z-]+(?![^\s=])")


def with_whole_invite(words: Sequence[str]) -> list[str]:
    """Returns the arguments with the invite as one of them. The first is the command."""
    start = next((i for i, word in enumerate(words) if i and mentions_invite(word)), None)
    if start is None:
        return list(words)
    before = list(words[:start])
    for end in range(start + 1, min(len(words), start + WORDS_MAX) + 1):
        with suppress(UserError):
            invite = find_invite(" ".join(words[start:end]))
            _warn_of_options(words[start].partition(invite[-8:])[2])
            return [*_without_pasted_command(before), invite, *_without_punctuation(words[end:])]
    if before[-1].startswith("-") or not words[start].startswith(PREFIX):
        return list(words)  # it may be an option's value
    end = next((i for i in range(start, len(words)) if _OPTION.match(words[i])), len(words))
    return [*_without_pasted_command(before), " ".join(words[start:end]), *words[end:]]


def _without_pasted_command(words: Sequence[str]) -> Sequence[str]:
    """Drops a pasted command, but no word that may be an option's value."""
    while len(words) > 1 and _LEADING_WORD.fullmatch(words[-1]) and not _is_value(words):
        words = words[:-1]
    return words


def _is_value(words: Sequence[str]) -> bool:
    return words[-2].startswith("--") and "=" not in words[-2]


def _without_punctuation(words: Sequence[str]) -> Sequence[str]:
    while words and _PUNCTUATION.fullmatch(words[0]):
        words = words[1:]
    return words


def _warn_of_options(rest: str) -> None:
    if options := _OPTION.findall(rest):
        print(
            f"warning: {', '.join(options)} is inside the quotes of the invite and has no effect; "
            "put options outside of them",
            file=sys.stderr,
        )
