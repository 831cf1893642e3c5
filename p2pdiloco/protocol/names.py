"""The names that nodes give themselves, for people to read.

A name proves nothing. Two nodes may have the same name, and a name may even look like another
node's id. A name is therefore always shown beside its node's short id. A node without a name sends
its short id instead.
"""

import re
import unicodedata
from collections.abc import Mapping, Sequence
from functools import lru_cache

from p2pdiloco.display import short_id
from p2pdiloco.errors import UserError

NAME_LENGTH_MAX = 32
"""The longest name, which fits a table in a terminal and on a phone."""

NAMES_SHOWN = 6
"""The most names in one list, so that it fits a terminal. The status page lists all members."""

DEFAULT_INVITE = "default"
"""The name of the invite that `bootstrap` prints, which is for nobody in particular."""

PUNCTUATION = " -_.'\u2019#+&@"
"""The signs allowed in a name. Brackets and commas are not, since they set a name apart."""

MARKS_IN_A_ROW_MAX = 3
"""The most accents on a letter. Burmese needs a few, and more would cover the lines around."""

_BLANK_LETTERS = "\u115f\u1160\u3164\uffa0\u034f\u17b4\u17b5"
"""Characters that Unicode counts as letters or marks, although they show nothing."""

_BARE_ID = re.compile(r"(?<![\w/(…])(?:12D3KooW\w{36})?(\w{8})(?![\w/])")
"""A whole or short id that is neither part of an address nor in brackets after a name."""


def checked_name(text: str) -> str:
    """Returns the name as other nodes will show it, or raises UserError with the reason."""
    name = _normalized(text)
    problem = _problem(name)
    if problem:
        raise UserError(
            f"{text[:80]!r} cannot be a node's name: {problem}. A name has up to "
            f"{NAME_LENGTH_MAX} letters, digits, spaces and - _ . ' # + & @"
        )
    return name


def shown_name(peer: str, claimed: str) -> str:
    """Returns what a peer calls itself if that is a valid name, and otherwise its short id."""
    return valid_name(claimed) or short_id(peer)


def valid_name(text: object) -> str | None:
    """Returns the name as other nodes will show it, or None if `text` cannot be a name."""
    if not isinstance(text, str):
        return None
    name = _normalized(text)
    return None if _problem(name) else name


def name_and_id(peer: str, name: str) -> str:
    """Returns "kitchen (3fKq9xZa)", or only the short id for a node without a name."""
    short = short_id(peer)
    shown = shown_name(peer, name)
    return short if shown == short else f"{shown} ({short})"


def with_names(text: str, names: Mapping[str, str]) -> str:
    """Adds the node's name to each id in a text that lacks it. `names` is keyed by short id."""

    def named(found: re.Match[str]) -> str:
        short = found[1]
        name = shown_name(short, names[short]) if short in names else short
        # The id stays as it is if it has no name, or if the brackets after it already give that.
        if name == short or re.match(rf" \([^)]*\b{re.escape(name)}\b", text[found.end() :]):
            return found[0]
        return name_and_id(short, name)

    return _BARE_ID.sub(named, text) if names else text


def name_list(names: Sequence[str]) -> str:
    """Joins sorted names as in "Anna, Ben and Carla", ending a long list with "and 3 more"."""
    shown = sorted(names)[:NAMES_SHOWN]
    if len(names) > NAMES_SHOWN:
        shown.append(f"{len(names) - NAMES_SHOWN} more")
    *first, last = shown
    return f"{', '.join(first)} and {last}" if first else last


def _normalized(text: str) -> str:
    return re.sub(" +", " ", unicodedata.normalize("NFKC", text)).strip(" ")


@lru_cache(maxsize=256)  # A status checks the same few names in each of its lines.
def _problem(name: str) -> str | None:
    """Returns why a normalized name is invalid, or None if it is valid."""
    if len(name) > NAME_LENGTH_MAX:
        return f"it has {len(name)} characters"
    kinds = "".join(unicodedata.category(char)[0] for char in name)
    for char, kind in zip(name, kinds, strict=True):
        if char in _BLANK_LETTERS or (kind not in "LMN" and char not in PUNCTUATION):
            return f"it contains {char!a}"
    if not set(kinds) & set("LN"):
        return "it has no letter or digit"
    if kinds.startswith("M") or "M" * (MARKS_IN_A_ROW_MAX + 1) in kinds:
        return "it has accents without a letter"
    return None
