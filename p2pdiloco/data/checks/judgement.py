"""Checks the prepared examples, and warns of lost data and of doubtful targets."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from random import Random

import numpy as np
import numpy.typing as npt
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.rendering import end_of_turn_ids
from p2pdiloco.data.checks.dropped_data import NOTABLE_SHARE, Trainable, dropped_data_warnings
from p2pdiloco.data.classes import classes_among, spelling_warnings
from p2pdiloco.data.records import ChatPiece, DataReport, Example
from p2pdiloco.registry import TaskName
from p2pdiloco.spec import DataSpec
from p2pdiloco.spec.task import task_traits

SAMPLE_EXAMPLES = 500
"""The size of the sample, which shows a fault of one example in fifty about ten times."""

TOKENS_READ = 1024
"""The most tokens that are read of an answer, and of what precedes it."""

COPY_CHARACTERS_MIN = 20
"""A shorter answer that is also in the question is more likely a choice than a copy."""

_SERIALIZED = "a list or object written out as text; keep only the answer in its column"
_PLACEHOLDER = "a placeholder; fill it in"
_BINARY = "encoded binary data, such as Base64; remove it"
_COPY = "a copy of the input; check the column of answers"
_WRAPPED = "a list of just one text; keep only that text in its column"
_ROLE = "the name of a role; join the messages of each chat into one row"
_SHARES_MIN = {
    _SERIALIZED: 0.02,
    _PLACEHOLDER: 0.02,
    _BINARY: 0.02,
    _COPY: 0.5,
    _WRAPPED: 0.98,
    _ROLE: 0.9,
}
"""The share of the sample from which each fault is reported. General chats have a little of each,
in tasks such as proofreading many right answers are copies, and most lists of labels have one."""

_ROLES = ("system", "user", "prompter", "assistant", "tool")
_LIST_OF_ONE = re.compile(r'\["(?:[^"\\]|\\.)*"\]')

_ASKS_FOR_STRUCTURE = re.compile(r"(?i)\b(json|python|dict|dictionary|array|list|schema)\b")
_CONTAINER = re.compile(
    r"""\[?\{'[^'\n]+':\s | \['.*'\]\Z  # as Python prints it
    | \[?\{.{0,2000}?"(role":\s?"assistant"|assistant":|answer_start":)  # messages or annotations
    | \[\{"(type":\s?"text"|from":\s?"(human|gpt)")
    | \["(?:[^"\s]+\s){4}[^"]*[.?!]"[,\]] | \["(?:[^"\s]+\s){9}  # a list of sentences""",
    re.VERBOSE | re.DOTALL,
)
"""Matches what a dataset wraps answers in. Any other JSON is taken to be the intended answer."""
_TAG = re.compile(r"(?<!\w)<\|?((?:b?box|ref|image|img|video|audio|region)(?:[-_]\w+|\d*))\|?>")
_UNFILLED = re.compile(
    r"(?<![a-z^_}=])\{\{ ?[^\W\d][\w ]{2,40}\}\}|\A\$?\{[a-z_]+\}\Z|\[object Object\]"
)
"""Matches a template's variable, but not LaTeX such as x^{{2}}."""
_CODE = re.compile(r"```.*?(```|\Z)|`[^`\n]+`", re.DOTALL)
_LINE_BREAK = re.compile(r"\n|<[^<>\s]{1,30}>|\[/?INST\]|\b(?i:user|assistant):")
"""Matches the end of a line, or the markup of a chat template."""
_ENCODED = re.compile(r"[A-Za-z\d+/]{200,}|;base64,[\w+/]{40}|(\\x[\da-f]{2}){8}")

_Exchange = tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]


class Judge:
    """Collects statistics on the examples that pass through `observed`, and derives warnings."""

    def __init__(self, task: TaskName, tokenizer: PreTrainedTokenizerBase) -> None:
        self._end_ids = end_of_turn_ids(tokenizer) if task_traits(task).imitates_answers else []
        self._added_ids = list(tokenizer.added_tokens_decoder)
        id_max = max(tokenizer.get_vocab().values())
        self._num_examples_by_target = np.zeros(id_max + 1, np.int64)
        self._is_read = np.zeros(id_max + 1, np.bool_)
        self._own_ids = _added_outside_template(tokenizer)
        self._num_examples = 0
        self._num_rows = 0
        self._num_without_end = 0
        self._has_seen_all = False
        self._has_chats = task_traits(task).marks_answers
        self._targets = _TargetChecks(tokenizer, has_answers=self._has_chats)

    def observed(self, examples: Iterable[Example]) -> Iterator[Example]:
        """Yields the examples unchanged, and counts their targets and their missing end tokens."""
        for example in examples:
            targets = example.tokens[1:][example.is_target[1:]]
            self._num_examples_by_target[targets] += 1
            read = example.tokens[~example.is_target] if self._has_chats else example.tokens
            self._is_read[read] = True
            self._num_examples += 1
            if not isinstance(example, ChatPiece) or example.opening is not None:
                self._num_rows += 1
            if self._end_ids and targets[-1] not in self._end_ids:
                self._num_without_end += 1
            self._targets.add(example)
            yield example
        self._has_seen_all = True

    def key_tokens(self) -> list[int]:
        """Returns the targets that a model must be able to write: added tokens and common
        tokens."""
        counts = self._num_examples_by_target
        is_key = counts >= max(1, NOTABLE_SHARE * self._num_examples)
        is_key[self._added_ids] = counts[self._added_ids] > 0
        return np.flatnonzero(is_key).tolist()

    def key_inputs(self) -> list[int]:
        """Returns the added tokens that occur in the model's input, apart from template markup."""
        return [token for token in self._own_ids if self._is_read[token]]

    def warnings(
        self,
        report: DataReport,
        data: DataSpec,
        positions: int | None,
        trainable: Trainable | None = None,
    ) -> Iterator[str]:
        """Yields the warnings about the examples so far. `positions` is the model's longest input.

        A chat template without an end token is not among them, since `report` has that warning.
        """
        yield from dropped_data_warnings(report, self._num_rows, positions, trainable)
        yield from spelling_warnings(classes_among(report.answers))
        yield from self._targets.warnings()
        if data.max_tokens and not self._has_seen_all:
            yield (
                f"only the first {data.max_tokens:,} tokens of the data are trained on; leave out "
                "--max-tokens (data.max_tokens) to train on all of it. To limit the length of each "
                "example, use --max-length"
            )
        if data.system and not (self._has_chats or data.prompt_column):
            yield "plain text gets no system message, so --system (data.system) is for chats only"
        if self._num_without_end >= max(1, NOTABLE_SHARE * self._num_examples):
            # Skipping would also lose the answers that splitting has kept whole.
            has_pieces = self._num_examples > self._num_rows
            or_skip = "" if has_pieces else ' or set data.long_rows = "skip"'
            yield (
                f"{self._num_without_end:,} of {self._num_examples:,} examples lack the end token "
                "of their last answer, so the model may not stop; if they are truncated, raise "
                f"data.sequence_length{or_skip}"
            )


class _TargetChecks:
    """Warns of targets that nobody would want a model to write.

    It keeps a uniform sample of the examples, and looks at one answer of each. It reads their
    tokens, so it holds for every format and chat template.

    Without `has_answers`, the examples are plain text, in which only binary data is a fault.
    """

    def __init__(self, tokenizer: PreTrainedTokenizerBase, *, has_answers: bool) -> None:
        self._tokenizer = tokenizer
        self._has_answers = has_answers
        self._random = Random(0)
        self._sample: list[_Exchange] = []
        self._num_examples = 0

    def add(self, example: Example) -> None:
        self._num_examples += 1
        if len(self._sample) < SAMPLE_EXAMPLES:
            self._sample.append(self._exchange(example))
            return
        index = self._random.randrange(self._num_examples)
        if index < SAMPLE_EXAMPLES:
            self._sample[index] = self._exchange(example)

    def warnings(self) -> Iterator[str]:
        counts = Counter[str]()
        instances: dict[str, str] = {}
        for context, answer in map(self._decoded, self._sample):
            for fault, instance in self._faults(context, answer):
                counts[fault] += 1
                instances.setdefault(fault, instance)
        for fault, count in counts.items():
            share = count / len(self._sample)
            if share >= _SHARES_MIN[fault]:
                yield (
                    f"in about {share:.0%} of the examples, the model learns to write {fault}, "
                    f"unless that is intended: {instances[fault][:60]!r}"
                )

    def _exchange(self, example: Example) -> _Exchange:
        """Returns the tokens before one of the example's answers, and that answer."""
        # The mask changes at the start and at the end of each answer, so the edges come in pairs.
        edges = np.flatnonzero(np.diff(example.is_target, prepend=False, append=False))
        if not len(edges):
            return np.empty(0, np.int64), np.empty(0, np.int64)
        start, end = self._random.choice(edges.reshape(-1, 2).tolist())
        context = example.tokens[:start][-TOKENS_READ:]
        answer = example.tokens[start:end][:TOKENS_READ]
        return context.copy(), answer.copy()  # A view would keep the whole example alive.

    def _decoded(self, exchange: _Exchange) -> tuple[str, str]:
        """Returns the exchange as text, without the answer's reasoning."""
        context, answer = exchange
        answer_text = str(self._tokenizer.decode(answer, skip_special_tokens=True))
        return str(self._tokenizer.decode(context)), answer_text.rpartition("</think>")[2].strip()

    def _faults(self, context: str, answer: str) -> Iterator[tuple[str, str]]:
        """Yields each fault of an answer, with the text that shows it."""
        encoded = _ENCODED.search(answer)
        # A long number, or the letters of a gene, is not Base64.
        if encoded and not (encoded[0].isalpha() or encoded[0].isdigit()):
            yield _BINARY, encoded[0]
        if not self._has_answers:
            return
        if answer.startswith(("[", "{")) and not _ASKS_FOR_STRUCTURE.search(context):
            if _CONTAINER.match(answer):
                yield _SERIALIZED, answer
            elif _LIST_OF_ONE.fullmatch(answer):
                yield _WRAPPED, answer
        if answer.lower() in _ROLES:
            yield _ROLE, answer
        placeholder = _placeholder_in(answer, context)
        if placeholder:
            yield _PLACEHOLDER, placeholder
        if _is_copy(context, answer):
            yield _COPY, answer


def _added_outside_template(tokenizer: PreTrainedTokenizerBase) -> list[int]:
    """Returns the added tokens that are neither special tokens nor in the chat template.

    Those others are markup, whose meaning a model can tell by its place.
    """
    named = [name for name in tokenizer.special_tokens_map.values() if isinstance(name, str)]
    markup = f"{tokenizer.chat_template} {named}"
    added = tokenizer.added_tokens_decoder
    return [index for index, token in added.items() if token.content not in markup]


def _placeholder_in(answer: str, context: str) -> str | None:
    """Returns a template's variable, or a tag that encloses nothing.

    Code may have both, and a translation keeps the variables of its input.
    """
    prose = _CODE.sub("", answer)
    for tag in _TAG.finditer(prose):
        if f"/{tag[1]}" not in prose and not tag[1].endswith(("_start", "_end")):
            return tag[0]
    return next((each for each in _UNFILLED.findall(prose) if each not in context), None)


def _is_copy(context: str, answer: str) -> bool:
    """Returns whether the answer copies the end of the question.

    It must contain the question's last long line, and all before that must be in the question too.
    An answer that is merely taken from a passage is therefore no copy.
    """
    lines = (line.strip() for line in _LINE_BREAK.split(context))
    texts = [line for line in lines if len(line) >= COPY_CHARACTERS_MIN]
    if not texts:
        return False
    before, repeated, _ = answer.partition(texts[-1])
    return bool(repeated) and before in context
