"""The merge rules, codecs, optimizers, environments and tasks that a spec can name.

An entry is "module:name" within this package, or an entry point of an installed one. It is imported
on first use, so that a spec can be validated without torch. Only a task's definition, which has no
torch, is imported for that. See docs/internals/extending.md.
"""

import json
import re
from collections import UserDict
from functools import cache
from importlib import metadata
from importlib.util import find_spec
from pkgutil import resolve_name
from typing import Any, Literal, NamedTuple

TaskName = str
"""A key of `TASK_DEFINITIONS`, or "PACKAGE:NAME"."""

Preset = Literal["tiny", "small", "tiny-moe", "tiny-vit", "tiny-resnet"]
"""The new models that a spec can name."""


class NotInstalledError(ValueError):
    """A spec names an extension that this machine lacks."""


class Registry(UserDict[str, Any]):
    """A table whose entries are imported when they are looked up.

    It lists only the built-in entries. A name of the form "PACKAGE:NAME" is looked up among that
    package's entry points of `group`.
    """

    def __init__(self, group: str | None = None) -> None:
        super().__init__()
        self.group = group

    def __getitem__(self, name: str) -> Any:
        if name in self:
            entry = self.data[name]
            return load(entry) if isinstance(entry, str) else entry
        try:
            point = self._entry_point(name)
        except ValueError as error:
            raise KeyError(str(error)) from None
        return point.load()

    def checked(self, name: str) -> str:
        """Returns `name` if it can be looked up, else raises ValueError. It imports nothing."""
        if name not in self:
            self._entry_point(name)
        return name

    def is_extension(self, name: str) -> bool:
        """Returns whether `name` has the form "PACKAGE:NAME". The package need not be installed."""
        return re.fullmatch(_EXTENSION, name) is not None

    def _entry_point(self, name: str) -> metadata.EntryPoint:
        if self.group and self.is_extension(name):
            return _installed(self.group, *name.split(":"))
        others = ", or an installed extension as PACKAGE:NAME" if self.group else ""
        raise ValueError(f"expected one of {', '.join(self)}{others}, got {json.dumps(name[:60])}")


class OptimizerEntry(NamedTuple):
    factory: str
    """The "module:name" of a function from parameters and `InnerSpec` to a torch optimizer."""
    state_keys: tuple[str, ...]
    """The keys of the optimizer's state for each parameter. All values start as zeros. "step" is a
    scalar, and the others have the parameter's shape."""
    bytes_per_parameter: int
    """The most memory that this state takes."""


MERGE_RULES = Registry("p2pdiloco.merge_rules")
MERGE_RULES["rda"] = "optim.merge_rules:rda"
MERGE_RULES["mean"] = "optim.merge_rules:mean"
MERGE_RULES["normalized"] = "optim.merge_rules:normalized"
MERGE_RULES["senders"] = "optim.merge_rules:senders"

CODECS = Registry("p2pdiloco.codecs")
CODECS["float32"] = "compress.dense:FLOAT32"
CODECS["bf16"] = "compress.dense:BF16"
CODECS["int8"] = "compress.dense:INT8"
CODECS["int4"] = "compress.dense:INT4"
CODECS["sparse"] = "compress.sparse:SPARSE"

OPTIMIZERS = Registry("p2pdiloco.optimizers")
OPTIMIZERS["adamw"] = OptimizerEntry(
    "p2pdiloco.learn.inner_optimizer:make_adamw", ("step", "exp_avg", "exp_avg_sq"), 8
)
# Muon is given AdamW's bytes per parameter, because AdamW trains all but the hidden matrices.
OPTIMIZERS["muon"] = OptimizerEntry("p2pdiloco.learn.muon:make_muon", ("momentum_buffer",), 8)

ENVIRONMENTS = Registry()
ENVIRONMENTS["guess"] = "tasks.rl.environments.guess:create"
ENVIRONMENTS["sums[:NUMBER]"] = "tasks.rl.environments.sums:create"
ENVIRONMENTS["calculator[:NUMBER]"] = "tasks.rl.environments.calculator:create"
ENVIRONMENTS["reasoning-gym:NAME"] = "tasks.rl.environments.reasoning:create"

TASK_DEFINITIONS = Registry("p2pdiloco.tasks")
TASK_DEFINITIONS["text"] = "tasks.definitions.text:TEXT"
TASK_DEFINITIONS["chat"] = "tasks.definitions.chat:CHAT"
TASK_DEFINITIONS["dpo"] = "tasks.definitions.dpo:DPO"
TASK_DEFINITIONS["pictures"] = "tasks.definitions.pictures:PICTURES"
TASK_DEFINITIONS["vision"] = "tasks.definitions.vision:VISION"
TASK_DEFINITIONS["rl"] = "tasks.definitions.rl:RL"
NAMED_TASKS = tuple(TASK_DEFINITIONS)
"""The tasks that `--task` offers. The next one is chosen only by a script that attaches."""
TASK_DEFINITIONS["script"] = "tasks.definitions.script:SCRIPT"


_EXTENSION = r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}:[A-Za-z0-9._-]{1,64}"
_KEY_SYNTAX = {"[": "(", "]": ")?", "NUMBER": "[1-9][0-9]{0,7}", "NAME": "[a-z0-9_]{1,64}"}


def load(path: str) -> Any:
    """Imports and returns the object that "module:name" names.

    The module is looked for within this package first, as in "tasks.text:TextTask", and then among
    the installed packages.
    """
    top_module = re.split(r"[.:]", path)[0]
    is_ours = find_spec(f"{__package__}.{top_module}") is not None
    return resolve_name(f"{__package__}.{path}" if is_ours else path)


def environment_key(text: str) -> str:
    """Returns the key of ENVIRONMENTS that matches a value like "sums:9", or raises ValueError."""
    for key in ENVIRONMENTS:
        pattern = re.sub(r"\[|]|NUMBER|NAME", lambda match: _KEY_SYNTAX[match[0]], key)
        if re.fullmatch(pattern, text):
            return key
    raise ValueError(
        f"expected one of {', '.join(ENVIRONMENTS)} (NUMBER: 1 to 99999999; NAME: up to 64 of "
        f"a-z, 0-9 and _), got {json.dumps(text[:60])}"
    )


@cache
def _installed(group: str, package: str, name: str) -> metadata.EntryPoint:
    """Finds an entry point in a package's metadata, or raises NotInstalledError.

    A peer may have chosen the names, so the message offers no command that would install a
    stranger's package.
    """
    try:
        found = metadata.distribution(package)
    except metadata.PackageNotFoundError:
        raise NotInstalledError(
            f"needs the package {package}, which is not installed beside p2pdiloco; get it from "
            "a source that you trust, since its code will run here"
        ) from None
    for point in found.entry_points.select(group=group, name=name):
        return point
    raise NotInstalledError(
        f"{package} {found.version} has no entry point {name} in the group {group}; check the "
        "name, and that this is the version that the run's owner has"
    )
