"""The merge rules, codecs, environments and tasks that a spec can name.

An entry is "module:name" within this package. It is imported on first use, so that a spec can be
validated without torch. See docs/how-to/extending.md.
"""

import json
import re
from collections import UserDict
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

DataFormat = Literal["text", "chat", "images"]
"""Packed documents in which every token is a target, conversations with marked answers, or images
with their classes."""


class Registry(UserDict[str, Any]):
    """Imports an entry when it is looked up. Listing the names imports nothing."""

    def __getitem__(self, name: str) -> Any:
        if name not in self:
            raise KeyError(f"expected one of {', '.join(self)}, got {name!r}")
        entry = self.data[name]
        return load(entry) if isinstance(entry, str) else entry


class TaskEntry(NamedTuple):
    path: str
    data_format: DataFormat | None


MERGE_RULES = Registry()
MERGE_RULES["rda"] = "optim.rda:rda"
MERGE_RULES["mean"] = "optim.mean:mean"
MERGE_RULES["senders"] = "optim.senders:senders"

CODECS = Registry()
CODECS["float32"] = "compress.float32:FLOAT32"
CODECS["bf16"] = "compress.bf16:BF16"
CODECS["int8"] = "compress.block_int:INT8"
CODECS["int4"] = "compress.block_int:INT4"
CODECS["sparse"] = "compress.sparse:SPARSE"

ENVIRONMENTS = Registry()
ENVIRONMENTS["guess"] = "tasks.rl.environments.guess:create"
ENVIRONMENTS["sums[:NUMBER]"] = "tasks.rl.environments.sums:create"
ENVIRONMENTS["calculator[:NUMBER]"] = "tasks.rl.environments.calculator:create"
ENVIRONMENTS["reasoning-gym:NAME"] = "tasks.rl.environments.reasoning:create"

TASKS: dict[str, TaskEntry] = {}
TASKS["text"] = TaskEntry("tasks.text:TextTask", "text")
TASKS["chat"] = TaskEntry("tasks.chat:ChatTask", "chat")
TASKS["vision"] = TaskEntry("tasks.vision:VisionTask", "images")
TASKS["rl"] = TaskEntry("tasks.rl.task:RlTask", None)
TASKS["script"] = TaskEntry("tasks.script:ScriptTask", None)

DATA_TASKS = [name for name, entry in TASKS.items() if entry.data_format]
"""The values of the spec's key `task`. The table rl and `model.module` select the others."""

if TYPE_CHECKING:
    MergeRuleName = str
    CodecName = str
    TaskName = str
    DataTaskName = str
else:  # pydantic refuses any other name, and lists these.
    MergeRuleName, CodecName = Literal[*MERGE_RULES], Literal[*CODECS]
    TaskName, DataTaskName = Literal[*TASKS], Literal[*DATA_TASKS]

_KEY_SYNTAX = {"[": "(", "]": ")?", "NUMBER": "[1-9][0-9]{0,7}", "NAME": "[a-z0-9_]{1,64}"}


def load(path: str) -> Any:
    return resolve_name(f"{__package__}.{path}")


def environment_key(text: str) -> str:
    """Returns the key of ENVIRONMENTS that a value such as "sums:9" matches; else ValueError."""
    for key in ENVIRONMENTS:
        if re.fullmatch(re.sub(r"\[|]|NUMBER|NAME", lambda m: _KEY_SYNTAX[m[0]], key), text):
            return key
    raise ValueError(
        f"expected one of {', '.join(ENVIRONMENTS)} (NUMBER: 1 to 99999999; NAME: up to 64 of "
        f"a-z, 0-9 and _), got {json.dumps(text[:60])}"
    )
