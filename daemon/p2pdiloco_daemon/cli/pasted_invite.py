"""Repairs a pasted invite on the command line, before the options are parsed.

A shell splits an invite that was wrapped over lines into several arguments, any of which may start
with a dash. People also paste a whole `p2pdiloco join` command after the one that they have typed.
"""

import re
from collections.abc import Sequence

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.membership.tokens import mentions_invite
lazy from p2pdiloco_bootstrap.membership.invite import PREFIX, find_invite

WORDS_MAX = 128
"""The most arguments that are joined into one invite.

This suffices for the longest invite, wrapped at 40 columns and quoted in an email.
"""

_LEADING_WORD = re.compile(r"[$>%#*•-]|.*p2pdiloco|join|doctor|relay|invite:?", re.IGNORECASE)
"""Matches a word that may be pasted before an invite, such as a shell prompt or a command."""
_PUNCTUATION = re.compile(r"[^\w-]*")
_OPTION = re.compile(r"(?<!\S)--[a-z][a-z-]+(?![^\s=])")


def with_whole_invite(words: Sequence[str]) -> list[str]:
    """Returns the arguments with the invite joined into one. `words[0]` is the command's name.

    From the first word that mentions an invite, words are added until they form a valid one. If
    they never do, all up to the next option are joined, so the command reports a damaged invite.
    """
    start = next((i for i, word in enumerate(words) if i and mentions_invite(word)), None)
    if start is None:
        return list(words)
    before = list(words[:start])
    for end in range(start + 1, min(len(words), start + WORDS_MAX) + 1):
        try:
            invite = find_invite(" ".join(words[start:end]))
        except UserError:
            continue
        # A quoted argument may go on after the invite, whose end its last characters locate.
        _, _, after_invite = words[start].partition(invite[-8:])
        _refuse_options(after_invite)
        return [*_without_pasted_command(before), invite, *_without_punctuation(words[end:])]
    if before[-1].startswith("-") or not words[start].startswith(PREFIX):
        return list(words)  # The word may be an option's value.
    end = next((i for i in range(start, len(words)) if _OPTION.match(words[i])), len(words))
    return [*_without_pasted_command(before), " ".join(words[start:end]), *words[end:]]


def _without_pasted_command(words: Sequence[str]) -> Sequence[str]:
    """Removes a pasted command from the end of `words`, but never an option's possible value."""
    while len(words) > 1 and _LEADING_WORD.fullmatch(words[-1]) and not _is_value(words):
        words = words[:-1]
    return words


def _is_value(words: Sequence[str]) -> bool:
    """Returns whether the last word may be the value of an option just before it."""
    return words[-2].startswith("--") and "=" not in words[-2]


def _without_punctuation(words: Sequence[str]) -> Sequence[str]:
    """Removes the leading words that consist only of punctuation."""
    while words and _PUNCTUATION.fullmatch(words[0]):
        words = words[1:]
    return words


def _refuse_options(rest: str) -> None:
    """Raises UserError if `rest`, the text that follows the invite in its quotes, has options.

    They can be neither dropped nor applied: they may be limits that the user wants, or a part of
    a pasted message that the user has not chosen.
    """
    options = _OPTION.findall(rest)
    if options:
        raise UserError(
            f"{', '.join(options)} is inside the quotes of the invite; put options outside of "
            "them, or remove them"
        )
