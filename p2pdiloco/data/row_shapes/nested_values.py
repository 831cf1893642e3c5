"""Finds the texts in the lists and objects that datasets have for answers, passages and options.

Each function returns None for a value that holds something else, which then stays as it is.
"""

import re
from collections.abc import Mapping
from itertools import chain, pairwise, product
from string import ascii_uppercase

from pydantic import JsonValue

from p2pdiloco.data.cells import ClassNumber, as_text, column_name
from p2pdiloco.data.chat.conversations import Cells

OPTIONS_MAX = 26 * 27
"""The most options of a multiple choice. Their marks run from A to ZZ."""

_TEXT_KEYS = ("text", "texts", "input_text", "value", "answer", "raw")
_ANNOTATION = re.compile(r"answer_(starts?|confidence)|turn_id|tokens|(normalized_)?aliases")
"""Matches the keys with which datasets annotate a text. Other objects may be meant as JSON."""
_PLACE = re.compile(r"(.*_)?(start|end|offset)s?(_.*)?|provenance")
"""Matches the keys that say where in a passage an answer is."""
_BODY = re.compile(r"(.*_)?(text|content|context|sentence|passage|paragraph|body|snippet)s?")
_REFERENCE = re.compile(r"(?=\S*[\d_/])[!-~]+|.{1,200}\.(pdf|docx?|txt|md|html?)")
"""Matches an id, an address or a file's name, which only refers to a passage."""
_LABELLED = re.compile(r"\(?([A-Za-z]|\d\d?) ?(\)|[.:] )")
_VERDICT = re.compile(r"(is_?)?(correct|right|gold)|labels?")


def as_cells(value: Cells) -> Cells:
    return {column_name(name): item for name, item in value.items()}


def objects_in(value: JsonValue) -> list[Cells]:
    """Returns a list's objects, or none if it has other items.

    `datasets` stores such a list as an object of equally long lists. Any other object is one item.
    """
    if isinstance(value, dict):
        lists = [item for item in value.values() if isinstance(item, list)]
        if len(lists) < len(value) or len(set(map(len, lists))) != 1:
            return [as_cells(value)]
        return [as_cells(dict(zip(value, row, strict=True))) for row in zip(*lists, strict=True)]
    items = value if isinstance(value, list) else []
    objects = [as_cells(item) for item in items if isinstance(item, dict)]
    return objects if len(objects) == len(items) else []


def is_annotated(value: JsonValue) -> bool:
    first = value[0] if value and isinstance(value, list) else value
    return isinstance(first, dict) and any(map(_ANNOTATION.fullmatch, as_cells(first)))


def texts_in(value: JsonValue) -> list[str] | None:
    """Returns the alternative texts of a question or an answer."""
    if isinstance(value, str):
        return [value]
    if isinstance(value, dict):
        return _texts_of_object(as_cells(value))
    if not isinstance(value, list):
        return None
    inner = [texts_in(item) for item in value]
    return None if None in inner else [text for texts in inner for text in texts or ()]


def passage_in(value: JsonValue) -> str | None:
    """Returns one or more passages as text, each below its title."""
    if isinstance(value, str):
        return _one_passage(value)
    items = objects_in(value) or value
    if not isinstance(items, list):
        return None
    passages = [_one_passage(item) for item in items]
    return None if None in passages else "\n\n".join(filter(None, passages))


def marked_options(value: JsonValue, answer: JsonValue) -> dict[str, str] | None:
    """Returns the text of each option by its mark, which is its own label or else a letter."""
    if isinstance(value, dict) and all(isinstance(item, str) for item in value.values()):
        is_labelled = all(len(label) == 1 for label in value)
        return {label: str(text) for label, text in value.items()} if is_labelled else None
    objects = objects_in(value)
    items = [each.get("text") for each in objects] or value
    if not (isinstance(items, list) and all(isinstance(each, str | int | float) for each in items)):
        return None
    texts = [as_text(item, "an option").strip() for item in items]
    labelled = [match for match in map(_LABELLED.match, texts) if match]
    if len(labelled) == len(texts) and _are_consecutive([match[1] for match in labelled]):
        return {match[1]: match.string for match in labelled}
    labels = [str(each.get("label")) for each in objects]
    name = answer.name if isinstance(answer, ClassNumber) else answer
    # Other labels, such as 0 and 1, may say which option is right.
    is_meant = name in labels or all(map(str.isupper, labels))
    if labels and is_meant and len(set(labels)) == len(labels):
        return dict(zip(labels, texts, strict=True))
    marks = chain(ascii_uppercase, map("".join, product(ascii_uppercase, repeat=2)))
    return dict(zip(marks, texts, strict=False)) if len(texts) <= OPTIONS_MAX else None


def option_lines(options: Mapping[str, str]) -> str:
    """Returns a line for each option that begins with its mark."""
    labels = (_LABELLED.match(text) for text in options.values())
    if [label and label[1] for label in labels] == list(options):
        return "\n".join(options.values())
    return "\n".join(f"{mark}. {text}" for mark, text in options.items())


def _are_consecutive(labels: list[str]) -> bool:
    """Returns whether labels are consecutive, unlike the initials of "E. coli" and "S. aureus"."""
    ranks = sorted(int(each) if each.isdigit() else ord(each.upper()) for each in labels)
    return all(b == a + 1 for a, b in pairwise(ranks))


def _texts_of_object(cells: Cells) -> list[str] | None:
    spans = texts_in(cells.get("spans"))
    if spans is not None:  # Together, these make one answer, as in DROP.
        date = cells.get("date")
        day = " ".join(map(str, filter(None, date.values()))) if isinstance(date, dict) else ""
        return [", ".join(dict.fromkeys(spans)) or day or str(cells.get("number", ""))]
    is_columnar = all(isinstance(item, list) for item in cells.values())
    if is_columnar and any(map(_VERDICT.fullmatch, cells)):
        return None  # Some of the texts may be wrong options.
    num_contents = sum(not _PLACE.fullmatch(key) for key in cells)
    if num_contents == 1 or is_columnar or is_annotated(cells):
        return texts_in(next((cells[key] for key in _TEXT_KEYS if key in cells), None))
    return None


def _one_passage(value: JsonValue) -> str | None:
    match value:
        case str():
            return None if _REFERENCE.fullmatch(value) else value
        case [str(title), list(body)]:
            return _below_title(title, body)
        case dict():
            bodies = [item for key, item in value.items() if _BODY.fullmatch(key)]
            return _below_title(value.get("title"), bodies[0]) if len(bodies) == 1 else None
    return _below_title(None, value)


def _below_title(title: JsonValue, body: JsonValue) -> str | None:
    sentences = texts_in(body)
    if sentences is None:
        return None
    text = " ".join(map(str.strip, sentences))
    return f"{title}\n{text}" if title and isinstance(title, str) else text
