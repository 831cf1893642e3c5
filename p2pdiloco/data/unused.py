"""Warns of unused columns and keys that could change what is learnt.

The report names every unused column of a row, and every unused key of a message or part. One of
them also gets a warning if it holds a long text or a picture that the model does not see, or if it
seems to say whether to learn its row, but is no mark that `marks.py` obeys.

The module also counts the text that unused columns hold.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import islice

from pydantic import JsonValue

from p2pdiloco.data.cells import NAME_CHARACTERS_MAX, abridged, as_text, is_blank
from p2pdiloco.data.column_names import HARMLESS_NAME, SPLIT_COLUMNS, Hint, hints_of, is_media
from p2pdiloco.data.marks import mark_meaning, truth
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import DataReport, Document, Record, Tally
from p2pdiloco.files.splits import EVALUATION_SPLITS, split_named

PROSE_CHARACTERS_MIN = 200
"""The length from which a text counts as content under any name. Titles and categories are
shorter."""

COMPARED_VALUES_MAX = 200
"""The most values of a list or object that are searched for in the messages, one by one."""


def unused_in_chat(
    fields: Mapping[str, JsonValue], what: str, contents: Sequence[str] = ()
) -> Iterator[str]:
    """Yields warnings about the unused fields of a conversation, a message or a part.

    `what` is a format string such as "column {}". `contents` are the texts that the model does see.
    """
    for name, value in fields.items():
        if is_blank(value) or value == {} or HARMLESS_NAME.fullmatch(name):
            continue
        if is_media(name) and not isinstance(value, int | float):
            yield _unseen_warning(what, name)
        elif _is_long_text(value):
            if not is_redundant(value, contents):
                yield _unseen_warning(what, name)
        # A value that equals the last message is a copy of the answer, even if it reads like a
        # mark.
        elif (_may_be_mark(name, value) or _holds_mark(value)) and value not in contents[-1:]:
            yield _ignored_warning(what, name)


def marks_beside_text(cells: Mapping[str, JsonValue]) -> Iterator[str]:
    """Yields warnings about the unused columns beside a document that may be marks.

    Scores and classes, such as a `label`, are usual there and get no warning.
    """
    for name, value in cells.items():
        is_about_training = Hint.TRAINING in hints_of(name)
        is_class = name == "label" and not isinstance(value, bool)
        if is_about_training and not (is_class or is_blank(value)) and _may_be_mark(name, value):
            yield _ignored_warning("column {}", name)


def report_lost_fields(
    fields: Mapping[str, str], warned: Sequence[str], report: DataReport, origin: str
) -> None:
    """Lists each of a row's lost `fields`, or warns of it if it holds a long text.

    A field whose key has been `warned` of is not reported again.
    """
    for path, text in fields.items():
        _, is_nested, key = path.rpartition(".")
        if any(each.startswith(f"key {key} ") for each in warned):
            continue
        if is_nested and _is_long_text(text) and not HARMLESS_NAME.fullmatch(key):
            report.warn(_unseen_warning("field {}", path), origin)
        else:
            report.note_unused([path], origin)


def count_unseen(unused: Mapping[str, JsonValue], record: Record, tally: Tally) -> None:
    """Adds a row's text to `tally`.

    Prose in unused columns is lost, unless the record repeats it.
    """
    if isinstance(record, Document):
        seen = [record.text]
    else:
        seen = [str(message["content"]) for message in record.messages]
    tally.total += sum(map(len, seen))
    for name, value in unused.items():
        texts = islice(_texts(value), COMPARED_VALUES_MAX)
        # Prose has more than three words, or may be in a script without blanks.
        prose = [text for text in texts if text.count(" ") > 2 or not text.isascii()]
        if prose and not is_redundant(value, seen):
            size = sum(map(len, prose))
            tally.total += size
            tally.lose(abridged(name, NAME_CHARACTERS_MAX), size)


def is_redundant(value: JsonValue, contents: Sequence[str]) -> bool:
    """Returns whether a value is contained in `contents`, or is a transcript of the
    conversation."""
    texts = list(islice(_texts(value), COMPARED_VALUES_MAX + 1))
    if len(texts) > COMPARED_VALUES_MAX:
        return False
    if all(any(text in content for content in contents) for text in texts):
        return True
    if not isinstance(value, str) or len(contents) < 2:
        return False
    # A transcript has the first lines of the last question and of its answer.
    first_lines = [content.strip().partition("\n")[0] for content in contents[-2:]]
    return all(line in value for line in first_lines)


def _is_long_text(value: JsonValue) -> bool:
    return isinstance(value, str) and len(value) >= PROSE_CHARACTERS_MIN and " " in value


def _may_be_mark(name: str, value: JsonValue) -> bool:
    """Returns whether a field might say that its row should not be learnt."""
    hints = hints_of(name)
    # `said` is True for a yes, False for a no, and None for any other value.
    said = truth(value)
    if name in SPLIT_COLUMNS:
        return split_named(str(value)[:100]) in EVALUATION_SPLITS
    if Hint.FAULT in hints and said is not None:
        return said
    if name == "mask":  # Some trainers learn what has a mask of 1, and others what has not.
        return True
    if _is_flag(value):
        return not said
    if Hint.CONTENT in hints:  # A column such as `correct_answer` judges nothing.
        return False
    # A word such as "bad" or "wrong" is a verdict under any name, whereas "no" is too short to be
    # one.
    is_verdict = isinstance(value, str) and said is False and value.isalpha() and len(value) > 2
    return is_verdict or Hint.JUDGEMENT in hints or (Hint.TRAINING in hints and not said)


def _holds_mark(value: JsonValue) -> bool:
    """Returns whether an object such as `metadata` holds a mark that says not to learn."""
    if not isinstance(value, dict):
        return False
    for key, item in value.items():
        meaning = mark_meaning(key.lower())
        if meaning is not None and truth(item) == (not meaning):
            return True
    return False


def _is_flag(value: JsonValue) -> bool:
    if isinstance(value, str):
        return value.lower() in ("true", "false")
    return isinstance(value, bool)


def _texts(value: JsonValue) -> Iterator[str]:
    """Yields the texts inside a value, without the roles and types of messages."""
    if isinstance(value, dict):
        value = [item for key, item in value.items() if key not in ("role", "from", "type")]
    if isinstance(value, list):
        for item in value:
            yield from _texts(item)
    else:
        yield as_text(value, "a cell").strip()


def _unseen_warning(what: str, name: str) -> str:
    return f"{what.format(shown(abridged(name)))} is not part of what the model sees"


def _ignored_warning(what: str, name: str) -> str:
    return (
        f"{what.format(shown(abridged(name)))} may say what not to learn, and is ignored "
        "(only a mark such as weight = 0 leaves something out)"
    )
