"""The types that pass between the stages of the data pipeline.

Readers turn files into a `Document` of plain text, a `Conversation`, or an `ImageRecord`. Encoders
turn those records into an `Example` or `ImageExample`, with the tokens or pixels that the model
gets.

Every stage notes what it read, skipped or changed in a `DataReport`, which is shown to the run's
owner. An `origin` or a `place` names a file, and perhaps a row, for such a note. The classes from
`Omission` on are the parts of that report. Some collect evidence for what only all rows together
can decide, such as the meaning of a column `label`.

Records and examples are pickled on their way to and from the processes that tokenize. They have no
slots, because a frozen dataclass with slots is pickled by Python code, which is far slower.
"""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Literal, NamedTuple, get_args

import numpy as np
import numpy.typing as npt
from pydantic import Field, JsonValue

from p2pdiloco.data.cells import NAME_CHARACTERS_MAX, abridged
from p2pdiloco.display import escaped
from p2pdiloco.spec.data import AnswerNumbers

Message = dict[str, JsonValue]
"""A message as chat templates take it: `role`, `content` (a string), perhaps `tool_calls` and
others."""

Piece = tuple[str, bool]
"""A part of an answer's text or reasoning, and whether it is learnt."""

Span = tuple[int, int]
"""The start and end positions of a part of a text."""

PromptRow = dict[str, JsonValue]
"""One problem of an RL run: its `prompt`, and the columns that the reward functions need."""

MODEL_PROMPT = "prompt for the model"
MODEL_TOOLS = "tools for the model"
"""The keys of a `PromptRow` that are no columns. It has them only if the model is asked more than
its `prompt`."""

Progress = Callable[[int, int | None], None]
"""A callback that gets the bytes done so far, and the total bytes if they are known."""

Role = Literal[
    "input", "answer", "chosen", "rejected", "chat", "text", "mark", "reward", "left out"
]
"""How a column is used. A "mark" says whether its row is learnt. In RL, a column that the model
does not see is for the "reward"."""

ROLES_MAX = 200
"""The most columns that a report names. JSON rows could have any number of distinct keys."""

ROLE_NAMES_SHOWN = 12
"""The most columns of one role that a line of text shows. `check --json` lists all."""

NOTES_MAX = 50
"""The most kinds of notes that a report keeps apart. Further kinds are counted as "other"."""

PLACES_MAX = 5
"""The most places that a report names for each kind of note."""


@dataclass(frozen=True)
class Document:
    """A text, or a piece of one that is too long to hold at once."""

    text: str
    origin: str
    """File and row, as a message names them."""
    is_first: bool = True
    is_last: bool = True
    """Whether this piece ends its text, as `is_first` says whether it begins it."""
    rejected: Record | str | None = None
    """The other side of a preference pair. See `Conversation.rejected`."""


@dataclass(frozen=True)
class ChatText(Document):
    """A text that a chat template has rendered, so that it already has its special tokens."""


@dataclass(frozen=True)
class Conversation:
    """A chat, whose assistant turns are learnt."""

    messages: list[Message]
    origin: str
    tools: list[JsonValue] | None = None
    context_turns: frozenset[int] = frozenset()
    """Indexes of assistant messages that are not learnt, such as those inside a prompt."""
    context_parts: dict[int, tuple[Piece, ...]] = field(default_factory=dict)
    """For each assistant message that is learnt only in part: all its pieces, reasoning first."""
    rejected: Record | str | None = None
    """In a preference pair, the side that was not chosen, or the reason why it cannot be read."""
    subjects: tuple[str, ...] = field(default=(), kw_only=True, compare=False)
    """Its passages, digests of pictures and ids of chats. Rows that share one are held out
    together."""
    marked_turns: frozenset[int] = field(default=frozenset(), kw_only=True, compare=False)
    """Indexes of the assistant messages that the data marks not to be learnt, wholly or in part."""
    is_rendered: bool = field(default=False, kw_only=True)
    """Whether it is one question and its answer that are already in the chat template."""


Record = Document | Conversation


class Fork(NamedTuple):
    """The place at which an example's tokens turn to a further sequence."""

    start: int
    """The index of the first token that this sequence does not share."""
    num_shared: int
    """How many first tokens it shares with the previous sequence. They are not its targets."""


@dataclass(frozen=True)
class Example:
    """One sequence as the model sees it, or several that are learnt together.

    There are two ways to store several. The two sides of a preference pair are `joined`: they are
    padded and follow each other. The sequences of a chat are `forked` into a prefix tree: ABCD and
    ABXY are stored as ABCDXY, with `Fork(start=4, num_shared=2)`.
    """

    tokens: npt.NDArray[np.int64]
    """The token ids, of shape [n]."""
    is_target: npt.NDArray[np.bool_]
    """Whether each token is predicted from those before it, of shape [n] and not shifted. The first
    token is never a target, whatever its entry says."""
    group_keys: bytes = field(default=b"", kw_only=True, repr=False)
    """Keeps related examples on one side of the held-out split; see `groups.py`."""
    forks: tuple[Fork, ...] = field(default=(), kw_only=True)
    """If there are any, the tokens are a prefix tree, and a model must be given its `sequences`."""

    @property
    def num_targets(self) -> int:
        return int(np.count_nonzero(self.is_target[1:]))

    @staticmethod
    def joined(sequences: Sequence[Example]) -> Example:
        """Joins sequences into one example.

        They are padded to the same length, so shards and streams need not know where each ends.
        """
        longest = max(len(each.tokens) for each in sequences)
        shape = (len(sequences), longest)
        tokens = np.zeros(shape, np.int64)
        is_target = np.zeros(shape, np.bool_)
        for index, each in enumerate(sequences):
            tokens[index, : len(each.tokens)] = each.tokens
            is_target[index, 1 : len(each.tokens)] = each.is_target[1:]
        return Example(tokens.ravel(), is_target.ravel())

    @staticmethod
    def forked(sequences: Sequence[Example]) -> Example:
        """Joins sequences into one example, which has the common start of two neighbours once."""
        parts = [sequences[0]]
        forks = []
        start = len(sequences[0].tokens)
        for previous, each in pairwise(sequences):
            before_targets = each.tokens[: each.is_target.argmax()]
            num_shared = common_length(previous.tokens, before_targets)
            forks.append(Fork(start, num_shared))
            parts.append(Example(each.tokens[num_shared:], each.is_target[num_shared:]))
            start += len(each.tokens) - num_shared
        tokens = np.concatenate([each.tokens for each in parts])
        is_target = np.concatenate([each.is_target for each in parts])
        return Example(tokens, is_target, forks=tuple(forks))

    def sequences(self, count: int = 1) -> list[Example]:
        """Returns the sequences of a forked example, or of one that joins `count` of them.

        A joined sequence ends at its last target.
        """
        if self.forks:
            return self._branches()
        if count == 1:
            return [self]
        rows = np.array_split(self.tokens, count)
        masks = [np.trim_zeros(mask, "b") for mask in np.array_split(self.is_target, count)]
        return [Example(row[: len(mask)], mask) for row, mask in zip(rows, masks, strict=True)]

    def _branches(self) -> list[Example]:
        starts = [fork.start for fork in self.forks]
        own_tokens = np.split(self.tokens, starts)
        own_masks = np.split(self.is_target, starts)
        branches = [Example(own_tokens[0], own_masks[0])]
        for fork, tokens, mask in zip(self.forks, own_tokens[1:], own_masks[1:], strict=True):
            shared = branches[-1].tokens[: fork.num_shared]
            is_target = np.concatenate([np.zeros(len(shared), np.bool_), mask])
            branches.append(Example(np.concatenate([shared, tokens]), is_target))
        return branches


def common_length(one: npt.NDArray[np.int64], other: npt.NDArray[np.int64]) -> int:
    """Returns the number of tokens with which both sequences begin."""
    length = min(len(one), len(other))
    differing = np.flatnonzero(one[:length] != other[:length])
    return int(differing[0]) if len(differing) else length


@dataclass(frozen=True)
class ChatPiece(Example):
    """One of the examples into which a chat is split. They follow each other."""

    opening: npt.NDArray[np.int64] | None = None
    """In a chat's first piece: the whole chat's tokens, cut to the sequence length."""


@dataclass(frozen=True)
class PictureExample(Example):
    """A chat whose tokens have slots for its pictures."""

    pictures: tuple[bytes, ...] = field(repr=False)
    """JPEG files, in the order of their slots."""


@dataclass(frozen=True, slots=True)
class ImageRecord:
    """An image file, not yet decoded, and the name of its class."""

    content: Path | bytes
    label: str
    origin: str
    is_held_out: bool = False
    """Whether the dataset itself holds the image out, in a folder or split such as `val`."""


@dataclass(frozen=True, slots=True)
class ImageSource:
    """The images of a dataset. `classes` are known before reading; some may have no image."""

    classes: list[str]
    records: Iterator[ImageRecord]


Pixels = npt.NDArray[np.uint8]
"""An RGB image of shape [height, width, 3]."""


@dataclass(frozen=True, slots=True)
class ImageExample:
    """One image at the model's size, and the index of its class."""

    pixels: Pixels
    label: int


class Omission(str):
    """A remark on what is left out by design. A plain string is a warning."""


class Change(str):
    """A converter's remark on what it changes by design."""


@dataclass(slots=True)
class Note:
    """How often something occurred, and the first few places where it did."""

    count: int = 0
    places: list[str] = field(default_factory=list)
    is_intended: bool = False
    """Whether it is an `Omission`, and so is no fault of the data."""


@dataclass(slots=True)
class Tally:
    """A total amount of data, and the parts of it that are not learnt, by name or cause."""

    total: int = 0
    lost: dict[str, int] = field(default_factory=dict)

    @property
    def share(self) -> float:
        """The fraction of the total that is not learnt."""
        return sum(self.lost.values()) / max(1, self.total)

    def lose(self, what: str, amount: int) -> None:
        """Counts `amount` as not learnt, under the name or cause `what`. It is not added to
        `total`."""
        key = what if what in self.lost or len(self.lost) < NOTES_MAX else "other"
        self.lost[key] = self.lost.get(key, 0) + amount

    def add_lost(self, what: str, amount: int) -> None:
        """Counts `amount` both in `total` and as not learnt."""
        self.total += amount
        self.lose(what, amount)


@dataclass(slots=True)
class Answers:
    """How often each short answer occurs. `classes.py` fills and reads it."""

    counts: dict[str, int] = field(default_factory=dict)
    num_others: int = 0
    """The number of answers that are not in `counts`, because they are empty or too long, or
    because `counts` is full."""


@dataclass(slots=True)
class LabelUse:
    """The rows that have one value in the column `label`."""

    first_place: str
    first_value: str
    answer: int | None
    """The checksum of the answer that all of them have, or None if their answers differ."""
    count: int = 0
    is_stated: bool = True
    """Whether all their answers contain the label, which is then evidently a class."""


@dataclass(slots=True)
class NumericAnswers:
    """What the rows show about the numbers that answer their multiple choices."""

    column: str = ""
    first_place: str = ""
    ruled_out: dict[str, str] = field(default_factory=dict)
    """For each possible value of `data.answer_numbers`, the first row that it does not fit."""
    rivals_of_text: dict[str, str] = field(default_factory=dict)
    """For "from-0" and "from-1": a row whose number, counted in that way, points to a choice whose
    text is not that number. Counting and reading it as text give different answers there."""

    def add(self, column: str, fitting: Container[AnswerNumbers], place: str) -> None:
        self.column = self.column or column
        self.first_place = self.first_place or place
        for reading in get_args(AnswerNumbers):
            if reading not in fitting:
                self.ruled_out.setdefault(reading, place)


@dataclass(slots=True)
class LongChats:
    """What splitting has made of the chats that are longer than the sequence length."""

    num_chats: int = 0
    num_pieces: int = 0
    num_tokens: int = 0
    """The tokens of the pieces, including the history that they repeat."""
    num_answers: int = 0
    num_answers_cut: int = 0
    """The answers of which only the beginning fits."""
    num_answers_lost: int = 0
    """The answers that are in no piece."""

    def summary(self) -> str:
        """Says what was split and lost, or returns "" if no chat was too long."""
        if not self.num_chats:
            return ""
        chats = "1 long chat" if self.num_chats == 1 else f"{self.num_chats:,} long chats"
        pieces = "1 example" if self.num_pieces == 1 else f"{self.num_pieces:,} examples"
        num_whole = self.num_answers - self.num_answers_cut - self.num_answers_lost
        parts = [f"{chats} into {pieces}; {num_whole:,} of {self.num_answers:,} answers are whole"]
        if self.num_answers_cut:
            parts.append(f"{self.num_answers_cut:,} cut short")
        if self.num_answers_lost:
            parts.append(f"{self.num_answers_lost:,} left out")
        return ", ".join(parts)


@dataclass(slots=True)
class ExportedAnswers:
    """The answers in chat apps' exports, and how many of them are not learnt for each reason."""

    total: int = 0
    num_unfinished: int = 0
    num_rejected: int = 0
    num_unreadable: int = 0

    def summary(self) -> str:
        """Says what is left out of the exported chats."""
        counts = {
            "unfinished": self.num_unfinished,
            "rated down": self.num_rejected,
            "from a picture, a file or an unreadable message on": self.num_unreadable,
        }
        lost = ", ".join(f"{count:,} {reason}" for reason, count in counts.items() if count)
        always = "earlier edits and retries, tools, reasoning and citation marks of exported chats"
        return f"{always}; of their {self.total:,} answers, {lost or 'none'}"


@dataclass(slots=True)
class DataReport:
    """A report of what was read, left out or changed. Its notes are bounded."""

    read: dict[str, Note] = field(default_factory=dict)
    """Files, by how they were understood: "JSON Lines in UTF-8, columns question and answer"."""
    skipped: dict[str, Note] = field(default_factory=dict)
    """Files and rows, by cause."""
    warnings: dict[str, Note] = field(default_factory=dict)
    """Faults of the data or the model that remain although the data is read as it is meant."""
    roles: dict[str, Role] = field(default_factory=dict)
    """Every column that a row had, with its use."""
    num_characters: int = 0
    """The number of characters in the records of a chat task."""
    num_characters_lost: int = 0
    """How many of those characters are skipped or cut off."""
    num_text_tokens: int = 0
    num_unknown_tokens: int = 0
    """The tokens of the data's own text that are learnt, and those that the tokenizer lacks."""
    lengths: dict[int, int] = field(default_factory=dict)
    """The characters in overlong records, by the power of two that would fit their tokens. Of a
    split chat, only the pieces that are still too long count."""
    files: Tally = field(default_factory=Tally)
    """The bytes in all files, including those inside archives, and the bytes lost for each
    cause."""
    answers: Answers = field(default_factory=Answers)
    """The answers of the conversations that are learnt."""
    long_chats: LongChats = field(default_factory=LongChats)
    exports: ExportedAnswers = field(default_factory=ExportedAnswers)
    left_out: dict[str, Note] = field(default_factory=dict)
    """Parts of rows that are left out by design, by reason."""
    changed: dict[str, Note] = field(default_factory=dict)
    """Rows and pictures that are changed by design, by the kind of change."""
    unused_fields: dict[str, Note] = field(default_factory=dict)
    """Nested fields that the model does not see as they are, by their path."""
    picture_paths: Annotated[set[str], Field(exclude=True)] = field(default_factory=set)
    """The files that rows name as pictures, and the places where a missing one was looked for."""
    other_splits: dict[str, Note] = field(default_factory=dict)
    """Files and rows that belong to another split than the one that is read, by that split."""
    names_splits: bool = False
    """Whether any file has splits inside: in a column, keys, sheets or the files of an archive."""
    part_names: dict[str, dict[str, list[str]]] = field(default_factory=dict)
    """The first names of each kind that may name splits, such as "sheet", by their split or ""."""
    column_splits: dict[str, list[str]] = field(default_factory=dict)
    """For each column, the names of splits among its values, and "" if it has had any other value.
    Only rows without a known split count. This finds a column of splits with an unusual name."""
    num_rows: int = 0
    """The rows that were meant to be learnt, including the `bad_rows`."""
    bad_rows: Note = field(default_factory=Note)
    """The skipped rows that cannot be used, unlike those that are left out on purpose. Its only
    place is the first row, with the cause."""
    labels: dict[str, LabelUse] = field(default_factory=dict)
    """The rows with a `label` that may be a verdict, by that label in lower case."""
    answer_numbers: NumericAnswers = field(default_factory=NumericAnswers)

    def note_long(self, num_tokens: int, num_characters: int) -> None:
        """Counts a record that is longer than the sequence length, in `lengths`."""
        # This rounds up to a power of two.
        length = 1 << (num_tokens - 1).bit_length()
        self.lengths[length] = self.lengths.get(length, 0) + num_characters

    def note_read(self, how: str, place: str) -> None:
        _add_note(self.read, how, place)

    def note_roles(self, roles: Mapping[str, Role]) -> None:
        """Records how columns are used. Once the model has seen a column, its role stays."""
        for name, role in roles.items():
            key = abridged(name, NAME_CHARACTERS_MAX)
            known = self.roles.get(key)
            if known in ("reward", "left out") or (known is None and len(self.roles) < ROLES_MAX):
                self.roles[key] = role

    def skip(self, cause: str, place: str) -> None:
        """Notes a file or row as skipped. That is a problem unless the cause is an `Omission`."""
        _add_note(self.skipped, cause, place)

    def skip_bad_row(self, cause: str, place: str) -> None:
        self.skip(cause, place)
        self._count_bad_rows(1, cause, place)

    def skip_table(self, cause: str, place: str, num_rows: int) -> None:
        """Skips a whole file or sheet that cannot be read. Its rows count as bad rows."""
        self.skip(cause, place)
        if num_rows:
            self.num_rows += num_rows
            self._count_bad_rows(num_rows, cause, f"in {place}")

    def _count_bad_rows(self, count: int, cause: str, place: str) -> None:
        self.bad_rows.count += count
        self.bad_rows.places = self.bad_rows.places or [f"{place}: {cause}"]

    def note_split(self, split: str, place: str) -> None:
        _add_note(self.other_splits, split, place)

    def note_part(self, kind: str, name: str, split: str | None) -> None:
        names = self.part_names.setdefault(kind, {}).setdefault(split or "", [])
        if len(names) < NOTES_MAX and name not in names:
            names.append(name)

    def may_name_splits(self, column: str) -> bool:
        """Returns whether a column has had no other values than names of splits."""
        splits = self.column_splits.get(column)
        return "" not in splits if splits else len(self.column_splits) < ROLES_MAX

    def note_column_split(self, column: str, split: str | None) -> None:
        splits = self.column_splits.setdefault(column, [])
        if (split or "") not in splits:
            splits.append(split or "")

    def warn(self, what: str, place: str) -> None:
        _add_note(self.warnings, what, place)

    def note(self, remarks: Iterable[str], place: str) -> None:
        """Counts each distinct remark on a row as an `Omission`, a `Change` or a warning."""
        for remark in dict.fromkeys(remarks):
            if isinstance(remark, Omission):
                _add_note(self.left_out, str(remark), place)
            elif isinstance(remark, Change):
                _add_note(self.changed, str(remark), place)
            else:
                self.warn(remark, place)

    def take_remarks(self) -> list[str]:
        """Removes and returns the remarks that `note` has counted."""
        remarks = [*map(Omission, self.left_out), *map(Change, self.changed), *self.warnings]
        for notes in (self.left_out, self.changed, self.warnings):
            notes.clear()
        return remarks

    def note_unused(self, paths: Iterable[str], place: str) -> None:
        for path in paths:
            _add_note(self.unused_fields, path, place)

    def restore(self, earlier: DataReport) -> None:
        """Replaces all notes by those of `earlier`, in place, as the stages share this report."""
        for each in fields(self):
            setattr(self, each.name, getattr(earlier, each.name))

    def lines(self) -> list[str]:
        """Returns the report as lines for the user."""
        kinds = {
            "read": self.read,
            "changed": self.changed,
            "left out": self.left_out,
            "other split": self.other_splits,
            "skipped": self.skipped,
            "warning": self.warnings,
        }
        lines = [
            f"{'left out' if note.is_intended else kind}: {what}: {_places(note)}"
            for kind, notes in kinds.items()
            for what, note in notes.items()
        ]
        if self.exports.total:
            lines.append(f"left out: {self.exports.summary()}")
        if self.unused_fields:
            counts = (f"{path} ({note.count:,})" for path, note in self.unused_fields.items())
            lines.append(f"left out: nested fields, with their number of rows: {', '.join(counts)}")
        if self.long_chats.num_chats:
            lines.append(f"split: {self.long_chats.summary()}")
        return lines

    def columns_with(self, *roles: Role) -> list[str]:
        """Returns the names of the columns with these roles, escaped and cut short for a line."""
        names = [escaped(abridged(name)) for name, role in self.roles.items() if role in roles]
        if len(names) > ROLE_NAMES_SHOWN:
            names[ROLE_NAMES_SHOWN:] = [f"and {len(names) - ROLE_NAMES_SHOWN} more"]
        return names

    def left_out_line(self) -> str:
        """Returns all that is left out on purpose: columns, fields, rows and files."""
        names = ", ".join([*self.columns_with("left out"), *self.unused_fields])
        notes = self.left_out | {c: note for c, note in self.skipped.items() if note.is_intended}
        parts = [f"{what} ({note.count:,})" for what, note in notes.items()]
        exports = self.exports.summary() if self.exports.total else ""
        return "; ".join(filter(None, [names, *parts, exports]))

    def role_line(self) -> str:
        """Returns a line such as "input: text; answer: label; left out: id", or "" where there is
        only one column."""
        names = {role: ", ".join(self.columns_with(role)) for role in get_args(Role)}
        parts = (f"{role}: {names[role]}" for role in names if names[role])
        return "; ".join(parts) if len(self.roles) > 1 else ""

    def problems(self) -> list[str]:
        """Returns a sentence for each kind of data that could not be used or is warned of."""
        faults = {cause: note for cause, note in self.skipped.items() if not note.is_intended}
        skipped = [f"skipped: {cause}: {_places(note)}" for cause, note in faults.items()]
        warned = [f"{what}: {_places(note)}" for what, note in self.warnings.items()]
        return [*skipped, *warned]


def add_notes(notes: dict[str, Note], later: Mapping[str, Note]) -> None:
    """Adds the notes about a later part of the data."""
    for what, note in later.items():
        _add_note(notes, what, *note.places, count=note.count)


def _add_note(notes: dict[str, Note], what: str, *places: str, count: int = 1) -> None:
    key = what if what in notes or len(notes) < NOTES_MAX else "other"
    note = notes.setdefault(str(key), Note(is_intended=isinstance(key, Omission)))
    note.count += count
    note.places += places[: PLACES_MAX - len(note.places)]


def _places(note: Note) -> str:
    num_more = note.count - len(note.places)
    more = f"; and {num_more:,} more" if num_more else ""
    total = f" ({note.count:,} in all)" if note.count > 1 else ""
    return "; ".join(note.places) + more + total
