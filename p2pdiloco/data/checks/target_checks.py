"""Warns of targets that nobody would want a model to write.

It reads the tokens of the finished examples, so it holds for every format and chat template.
"""

import re
from collections import Counter
from collections.abc import Iterator
from random import Random

import numpy as np
import numpy.typing as npt
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.records import Example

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


class TargetChecks:
    """Keeps a uniform sample of the examples, and looks at one answer of each.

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
    """Returns whether the answer repeats the last line of the question, and begins within it.

    An answer that is merely taken from a passage does not.
    """
    lines = (line.strip() for line in _LINE_BREAK.split(context))
    texts = [line for line in lines if len(line) >= COPY_CHARACTERS_MIN]
    if not texts:
        return False
    before, repeated, _ = answer.partition(texts[-1])
    return bool(repeated) and before in context
