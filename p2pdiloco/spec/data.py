"""The table [data] of the run spec."""

from typing import Annotated, Literal, Self
from unicodedata import normalize

from pydantic import AfterValidator, Field, model_validator

from p2pdiloco.spec.section import Section

CLASSES_MAX = 10_000
"""The most classes of a run. Every node downloads at least one held-out image of each class before
its first step."""

IMAGE_SIZE_MAX = 1024
"""The longest side of an image, in pixels. An image of this size takes up to 3 MB of a shard."""

TOKENS_MAX = 32_000_000_000
"""The largest value of `max_tokens`. It keeps a shard, which is assembled in memory, within about
128 MB."""

OTHER_TABLES_MAX = 32
"""The most entries of `other_tables`. Each costs a trial reading of the start of a file."""

IMAGE_KEYS = ("image_column", "label_column", "classes", "image_size", "augment")
"""The keys of [data] that the task `vision` reads, and that text-only tasks do not."""
TEXT_KEYS = (
    "header",
    "text_column",
    "messages_column",
    "prompt_column",
    "completion_column",
    "encoding",
    "tokenizer",
    "chat_template",
    "sequence_length",
    "long_rows",
    "prefix_trees",
    "max_tokens",
    "eval_paths",
    "system",
    "labelled",
    "other_tables",
    "class_names",
    "label_means",
    "answer_numbers",
    "split_column",
    "nan_is_text",
    "chosen_column",
    "rejected_column",
)
"""The keys of [data] that the task `vision` does not read."""

Augmentation = Literal["none", "shift", "shift-and-flip"]
LabelMeaning = Literal["class", "verdict"]
AnswerNumbers = Literal["text", "from-0", "from-1"]


_ClassName = Annotated[
    str, Field(min_length=1), AfterValidator(lambda name: normalize("NFC", name))
]
_TableColumns = Annotated[tuple[str, ...], Field(min_length=2)]


class DataSpec(Section):
    """The data; see docs/reference/data.md."""

    source: Literal["kjv", "files", "datasets", "own"] = "kjv"
    """`kjv`: the King James Bible, which ships in a package; `files`: `paths`, and `datasets`:
    `dataset`, both sent to every member; `own`: each member trains on what it names with
    `join --data`, which never leaves its machine."""
    paths: tuple[str, ...] = ()
    """Files, folders or glob patterns, relative to this file. With source = "own" they are a sample
    that is checked and not sent."""
    eval_paths: tuple[str, ...] = ()
    """Validation files for text or chats. Their examples are sent to the members, and all other
    data is trained on. The key is not signed."""
    dataset: str | None = None
    """A name on the hub or a local directory, for source = "datasets"."""
    dataset_config: str | None = None
    """The configuration of the dataset, where it has several."""
    split: str = "train"
    """The split to train on. For files, `all` takes every split, and `all-dev` all but `dev`."""
    max_tokens: int | None = Field(default=None, ge=1, le=TOKENS_MAX)
    """Take only the start of the data, up to this many tokens. The rest is neither downloaded nor
    read."""
    header: bool = True
    """Whether tables begin with the names of their columns. If not, the columns are named by their
    position: "1", "2" and so on."""
    text_column: str = "text"
    """The column of a table that holds documents."""
    messages_column: str | None = None
    """The column that holds conversations, where its name is not a usual one."""
    prompt_column: str | tuple[str, ...] | None = None
    """The column of questions, where it is not recognized, with completion_column or chosen_column.
    Of a list of columns, each becomes a line `name: value` of the question."""
    completion_column: str | None = None
    """The column of answers or labels, with prompt_column."""
    chosen_column: str | None = None
    """The column of a preference pair's better answer, with rejected_column. Without prompt_column,
    it must begin with the prompt."""
    rejected_column: str | None = None
    """The column of the pair's worse answer, with chosen_column."""
    other_tables: tuple[_TableColumns, ...] = Field(default=(), max_length=OTHER_TABLES_MAX)
    """The columns of files that have neither the named nor the usual ones: for each kind of table,
    its inputs and then its answer, as in [["review", "stars"]]."""
    labelled: bool = False
    """With prompt_column: lists and objects are learnt as JSON instead of skipped, and a column
    `label` beside a column of classes does not mark rows as undesirable."""
    class_names: bool = False
    """Learn the names of the classes in a column of the type ClassLabel, and not their numbers."""
    label_means: LabelMeaning | None = None
    """What a column `label` beside chats is, where the rows do not show it. `class`: all rows are
    learnt; `verdict`: those whose label says no, as 0, false or "bad" do, are left out."""
    answer_numbers: AnswerNumbers | None = None
    """What a number is that answers a multiple choice, where the rows do not show it: the choice's
    position, counted `from-0` or `from-1`, or the `text` to learn."""
    split_column: str | None = None
    """The column that names each row's split, such as `fold`, `metadata.usage` or `is_valid`, where
    neither its name nor its values show it."""
    nan_is_text: bool = False
    """Learn values such as NaN, NULL and #N/A as they are. Otherwise they count as missing."""
    skip_bad_rows: bool = False
    """Train even if more than 1 % of the rows cannot be read, and leave those out."""
    system: str | None = None
    """The system message of every conversation that has none of its own."""
    encoding: str | None = None
    """The encoding of files that are not UTF-8 and have no byte order mark, such as "cp1252"."""
    tokenizer: str = "bytes"
    """A Hugging Face tokenizer, as a directory or a hub name, or `bytes`: one token per byte. Left
    out, a checkpoint's own."""
    chat_template: str | None = None
    """A Jinja file, for a tokenizer that has no chat template or in place of its own."""
    sequence_length: int = Field(default=128, ge=8, le=1 << 20)
    """Tokens per sequence of text; the maximum length of a conversation or an RL trajectory."""
    long_rows: Literal["truncate", "skip", "split"] = "truncate"
    """What happens to a conversation that is longer than sequence_length. `split` divides it at its
    turns, but truncates pairs and chats with pictures."""
    prefix_trees: bool = False
    """Where a conversation's answers need sequences of their own, store these as one example, so
    that a step computes their common start once."""
    image_column: str | None = None
    """The column of a table that holds images, where it has several."""
    question: str | None = Field(default=None, min_length=1)
    """For the task pictures: what the model is asked about each picture of a table that has no
    questions."""
    label_column: str | None = None
    """The column that holds the images' classes, where it is not recognized."""
    classes: tuple[_ClassName, ...] = Field(default=(), max_length=CLASSES_MAX)
    """The classes, in the order of the model's outputs. Left out, they are those of the data. With
    source = "own", name them if the sample lacks some."""
    image_size: int | None = Field(default=None, ge=4, le=IMAGE_SIZE_MAX)
    """In pixels. For vision: the side of the square to which a new model's images are scaled, by
    default at most 64. For pictures: their longest side, by default that of the model's tile, or
    768."""
    augment: Augmentation = "none"
    """`shift`: move each training image at random by up to an eighth of its side;
    `shift-and-flip`: also mirror half of them, which suits photos but not digits or letters."""

    @model_validator(mode="after")
    def _source_has_what_it_needs(self) -> Self:
        if self.source != "own" and (self.source == "files") != bool(self.paths):
            raise ValueError('paths and source = "files" belong together: set both or neither')
        if (self.source == "datasets") != (self.dataset is not None):
            raise ValueError('dataset and source = "datasets" belong together: set both or neither')
        if self.eval_paths and self.source == "own":
            raise ValueError(
                'eval_paths cannot be combined with source = "own", where each member holds out a '
                "part of its own data; remove the key"
            )
        if len(set(self.classes)) < len(self.classes) or len(self.classes) == 1:
            raise ValueError("classes must name two or more classes, each once")
        return self

    @model_validator(mode="after")
    def _columns_make_a_row(self) -> Self:
        """Checks that the named columns describe one complete kind of row."""
        if self.chosen_column is None and self.rejected_column is None:
            has_prompt = self.prompt_column not in (None, ())
            has_completion = self.completion_column is not None
            answers_a_picture = bool(self.image_column and self.completion_column)
            if has_prompt != has_completion and not answers_a_picture:
                raise ValueError(
                    "prompt_column and completion_column belong together: set both, or for "
                    "preference pairs, prompt_column with chosen_column and rejected_column"
                )
            return self
        if not (self.chosen_column and self.rejected_column):
            raise ValueError("chosen_column and rejected_column belong together: set both")
        if self.completion_column or self.messages_column or self.text_column != "text":
            raise ValueError(
                "chosen_column cannot be combined with completion_column, messages_column or "
                "text_column; name a pair's question or chat in prompt_column"
            )
        return self
