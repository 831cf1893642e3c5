"""Warns of unused columns and keys that could change what is learnt.

An unused column of a row, or key of a message or part, gets a warning in two cases: it looks like
content that the model was meant to see, or it seems to say whether to learn its row, but is none
that `marks.py` obeys.

Both the name and the value of a field decide. Ids, sources, dates and the like get no warning.

The module also counts the text that unused columns hold, and tells other modules what a column's
name suggests. The patterns below are matched against names, or against the words in them.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import islice

from pydantic import JsonValue

from p2pdiloco.data.cells import NAME_CHARACTERS_MAX, abridged, as_text, is_blank
from p2pdiloco.data.marks import mark_meaning, truth
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import DataReport, Document, Record, Tally
from p2pdiloco.files.splits import is_for_evaluation

PROSE_CHARACTERS_MIN = 200
"""The length from which a text counts as content under any name. Titles and categories are
shorter."""

COMPARED_VALUES_MAX = 200
"""The most values of a list or object that are searched for in the messages, one by one."""

SPLIT_COLUMNS = ("split", "set", "subset", "partition")

_MEDIA = re.compile(r"(image|img|picture|photo|video|audio|attachment)s?|(inline|file)data")
_CONTENT = re.compile(
    r"(instruction|prompt|question|query|problem|input|context|passage|document|article|table"
    r"|schema|evidence|hint|choice|option|output|completion|response|solution|answer|text|content"
    r"|message|conversation|tool|rationale|explanation|thought|refusal)s?"
    r"|user|assistant|system|history|reasoning|thinking|cot|chosen|rejected|kwargs|[a-e]"
)
"""Words for a part of a prompt or of an answer. The letters are options of a multiple choice."""
_INPUT = re.compile(
    r"(instruction|prompt|question|query|problem|input|context|passage|document|article|table"
    r"|schema|evidence|choice|option|text|content|message|sentence|paragraph|review|premise)s?"
    r"|[a-e]"
)
"""Words for a part of a question."""
_NO_INPUT = re.compile(r"num|n|has|is|output|completion|response|solution|answer|assistant")
"""Words that rule an input out, as in `num_options` or `answer_text`."""
_TRAINING = re.compile(r"train(ing|able)?|learn|loss|mask(s|ed)?|weights?|ignore|exclude")
_JUDGING = re.compile(
    r"(label|score|rating|reward|vote|preference)s?|quality|correct(ness)?|helpfulness|feedback"
    r"|verdict|rank|thumbs|good|valid|verified|approved|accepted|keep"
)
_NEGATIVE = re.compile(
    r"not|masked|ignored?|skip(ped)?|excluded?|drop(ped)?|discard(ed)?|deleted|removed|rejected"
    r"|bad|wrong|incorrect|invalid|negative|toxic|unsafe|harmful|flagged|spam|duplicate|test"
    r"|impossible|unanswerable|truncated"
)
_PROVENANCE = re.compile(r"original_.*|(.*_)?(ids?|uuid|hash|source|title|license|signature)")
_HARMLESS = {"eot", "ipython", "is_error", "redacted", "parallel_tool_calls", "tool_plan"}
_HARMLESS |= {"custom_instruction", "skip_prompt_formatting"}  # as in OpenHermes


@dataclass(frozen=True, slots=True)
class _NameKind:
    """The kind of values that a name suggests."""

    is_media: bool = False
    is_content: bool = False
    is_about_training: bool = False
    is_judging: bool = False
    is_negative: bool = False
    """Whether a true value speaks against learning the row, as with `toxic`."""
    is_harmless: bool = False


def unused_in_chat(
    fields: Mapping[str, JsonValue], what: str, contents: Sequence[str] = ()
) -> Iterator[str]:
    """Yields warnings about the unused fields of a conversation, a message or a part.

    `what` is a format string such as "column {}". `contents` are the texts that the model does see.
    """
    for name, value in fields.items():
        kind = _kind(name)
        if kind.is_harmless or is_blank(value) or value == {}:
            continue
        if _is_content(kind, value):
            if kind.is_media or not is_redundant(value, contents):
                yield _unseen_warning(what, name)
        # A value that equals the last message is a copy of the answer, even if it reads like a
        # mark.
        elif (_may_be_mark(name, value) or _holds_mark(value)) and value not in contents[-1:]:
            yield _ignored_warning(what, name)


def unused_beside_text(
    cells: Mapping[str, JsonValue], text: str, *, is_named: bool
) -> Iterator[str]:
    """Yields warnings about the unused columns beside a document.

    Scores, classes and descriptions get no warning. Nor does other content if the spec names the
    text column (`is_named`).
    """
    for name, value in cells.items():
        if is_blank(value):
            continue
        if _MEDIA.fullmatch(name) or _CONTENT.fullmatch(name):
            if not (is_named or is_redundant(value, [text])):
                yield _unseen_warning("column {}", name)
        elif name == "label":
            if isinstance(value, bool) and _may_be_mark(name, value):
                yield _ignored_warning("column {}", name)
        elif (_kind(name).is_about_training or name in SPLIT_COLUMNS) and _may_be_mark(name, value):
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
        if is_nested and _is_long_text(text) and not _kind(key).is_harmless:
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


def is_media(name: str) -> bool:
    return _kind(name).is_media


def names_an_input(name: str) -> bool:
    """Returns whether a column is named like a part of a question, as `option_a` is."""
    words = re.findall("[a-z]+", name)
    if _kind(name).is_harmless or any(map(_NO_INPUT.fullmatch, words)):
        return False
    return bool(_INPUT.fullmatch(_last_word(name)))


def could_matter(name: str) -> bool:
    """Returns whether a column's name alone is a reason to look at its values."""
    kind = _kind(name)
    return kind != _NameKind() and not kind.is_harmless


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


@lru_cache(1024)
def _kind(name: str) -> _NameKind:
    if name in _HARMLESS or _PROVENANCE.fullmatch(name):
        return _NameKind(is_harmless=True)
    words = re.findall("[a-z]+", name)
    return _NameKind(
        is_media=any(map(_MEDIA.fullmatch, words)),
        is_content=bool(_CONTENT.fullmatch(_last_word(name))),
        is_about_training=mark_meaning(name) is not None or any(map(_TRAINING.fullmatch, words)),
        is_judging=any(map(_JUDGING.fullmatch, words)),
        is_negative=any(map(_NEGATIVE.fullmatch, words)),
    )


def _last_word(name: str) -> str:
    """Returns the last word of a name, which says what the column holds.

    For example, sql_context is a context, and context_length is not.
    """
    words = re.findall("[a-z]+", name)
    # Single letters are passed over, so that option_a is an option.
    return next((word for word in reversed(words) if len(word) > 1), name)


def _is_content(kind: _NameKind, value: JsonValue) -> bool:
    """Returns whether a field looks like content that the model was meant to see."""
    if kind.is_media:
        return not isinstance(value, int | float)
    if kind.is_content:
        return not _is_flag(value)
    return _is_long_text(value)


def _is_long_text(value: JsonValue) -> bool:
    return isinstance(value, str) and len(value) >= PROSE_CHARACTERS_MIN and " " in value


def _may_be_mark(name: str, value: JsonValue) -> bool:
    """Returns whether a field might say that its row should not be learnt."""
    kind = _kind(name)
    # `said` is True for a yes, False for a no, and None for any other value.
    said = truth(value)
    if name in SPLIT_COLUMNS:
        return is_for_evaluation(str(value))
    if kind.is_negative and said is not None:
        return said
    if name == "mask":  # Some trainers learn what has a mask of 1, and others what has not.
        return True
    if _is_flag(value):
        return not said
    # A word such as "bad" or "wrong" is a verdict under any name, whereas "no" is too short to be
    # one.
    is_verdict = isinstance(value, str) and said is False and value.isalpha() and len(value) > 2
    return is_verdict or kind.is_judging or (kind.is_about_training and not said)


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
