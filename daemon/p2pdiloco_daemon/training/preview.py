"""Says what a run trains, and shows by the first example what the model reads and learns.

`new`, `train` and `join` print that.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import PurePath
from typing import Self

import numpy as np

from p2pdiloco.data.records import DataReport, Example
from p2pdiloco.display import escaped
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.task import TaskTraits

EXAMPLE_CHARACTERS_MAX = 48
"""The length shown of the first example. With its label, it fits about a line of 80 columns."""

PROMPT_CHARACTERS_MAX = 140
"""The length shown of the first prompt. It gets two lines, because the end of a chat template alone
takes half a line."""

_REPEATED_TOKEN = re.compile(r"(<[^<>]+>|\[[A-Z_]+])\1{3,}")
START_CHARACTERS = 140
END_CHARACTERS = 340
"""The parts of a long example that are shown, which fill six lines together. More is shown of its
end, because it may begin with a long system message and a list of tools."""


@dataclass(frozen=True, slots=True)
class Preview:
    """An example as text. `rejected` is the worse answer of a preference pair."""

    whole: str
    prompt: str
    targets: str
    rejected: str

    @classmethod
    def of(
        cls, example: Example, decode: Callable[[np.ndarray], object], traits: TaskTraits
    ) -> Self:
        first, *others = example.sequences(traits.num_sequences)[: traits.num_sequences]
        whole = str(decode(first.tokens))
        prompt = str(decode(first.tokens[: first.is_target.argmax()]))
        if traits.takes_pictures:
            whole = _with_counted_slots(whole)
            prompt = _with_counted_slots(prompt)
        targets, *rejected = (str(decode(each.tokens[each.is_target])) for each in (first, *others))
        return cls(whole, prompt, targets, "".join(rejected))

    def what_is_read(self, files: DataReport) -> str:
        """Describes the rendered prompt, if there is one. A long one is cut from the start."""
        if not self.prompt:
            return ""
        prompt = escaped(self.prompt)
        if len(prompt) > PROMPT_CHARACTERS_MAX:
            prompt = f"...{prompt[-PROMPT_CHARACTERS_MAX:]}"
        has_chats = "chat" in files.roles.values()
        columns = "" if has_chats else _columns(files.columns_with("input"))
        return f'{columns or "prompts"} such as "{prompt}"'

    def what_is_learnt(self, files: DataReport) -> str:
        example = _start_of(self.targets)
        if self.rejected:
            return f'to prefer answers such as "{example}" to "{_start_of(self.rejected)}"'
        return f'{self._learnt_part(files)} such as "{example}"'

    def _learnt_part(self, files: DataReport) -> str:
        """Names the part of the data on which the loss is computed."""
        if self.targets == self.whole:
            used = files.columns_with("input", "answer", "text") if len(files.roles) > 1 else []
            return f"the text of {_columns(used)}" if used else "text"
        return _columns(files.columns_with("answer", "chosen")) or "answers"


def what_is_trained(spec: RunSpec) -> str:
    """Names the model and the method. A member's spec comes from the owner, so it is escaped."""
    checkpoint = spec.model.checkpoint
    if spec.model.module:
        return "the model of each member's script"
    if checkpoint is None:
        return "its own model further" if spec.predecessor else "a new model, from random weights"
    name = PurePath(checkpoint).name if PurePath(checkpoint).is_absolute() else checkpoint
    method = "with a LoRA adapter" if spec.adapter else "all of its weights"
    return f"{escaped(name)}, {method}"


def reading_rows(preview: Preview, files: DataReport) -> dict[str, str]:
    """Returns by label what the model reads and learns, and what it does not see.

    If rows were changed or lost nested fields as they were read, the result also lists the changes,
    and shows the whole example.
    """
    rows = {
        "reads": preview.what_is_read(files),
        "learns": preview.what_is_learnt(files),
        "left out": files.left_out_line(),
    }
    if is_interpreted(files):
        rows["changed"] = "; ".join(files.changed)
        if not _is_shown_whole(preview, rows["reads"], rows["learns"]):
            rows["example"] = f'"{_shortened(escaped(preview.whole))}"'
    return {label: text for label, text in rows.items() if text}


def is_interpreted(files: DataReport) -> bool:
    """Returns whether the reader has changed rows, or has left out some of their nested fields."""
    return bool(files.changed or files.unused_fields)


def _with_counted_slots(text: str) -> str:
    """Shows a picture's repeated slots as `token*count`."""
    return _REPEATED_TOKEN.sub(lambda match: f"{match[1]}*{match[0].count(match[1])}", text)


def _columns(names: list[str]) -> str:
    """Returns a phrase such as "column text,", to be followed by an example."""
    if not names:
        return ""
    noun = "column" if len(names) == 1 else "columns"
    return f"{noun} {', '.join(names)},"


def _start_of(text: str) -> str:
    text = escaped(text)
    return f"{text[:EXAMPLE_CHARACTERS_MAX]}..." if len(text) > EXAMPLE_CHARACTERS_MAX else text


def _is_shown_whole(preview: Preview, reads: str, learns: str) -> bool:
    has_one_answer = preview.whole == preview.prompt + preview.targets
    return (
        has_one_answer and escaped(preview.prompt) in reads and escaped(preview.targets) in learns
    )


def _shortened(text: str) -> str:
    if len(text) <= START_CHARACTERS + END_CHARACTERS:
        return text
    return f"{text[:START_CHARACTERS]} ... {text[-END_CHARACTERS:]}"
