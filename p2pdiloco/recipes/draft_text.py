"""Renders a draft as TOML, either in a short form or in a long form that has every key.

Both forms set the draft's own keys. Any other key appears as a comment with the value that the run
gets.
"""

import textwrap
from collections.abc import Iterator

import tomlkit
from pydantic import BaseModel

from p2pdiloco.recipes.resolve import with_defaults
from p2pdiloco.registry import CODECS, ENVIRONMENTS, MERGE_RULES
from p2pdiloco.spec import AdapterSpec, DataSpec, RlSpec, RunSpec
from p2pdiloco.spec.task import data_task_names

_HEADER = """\
# A p2pdiloco run. To set a key, remove its #; the other keys keep their values.
# Only the kind of run (model, task, strategy, pacing) chooses their defaults.
# Once the run has started, `p2pdiloco amend` changes it; an edit here describes a new run."""
_POINTER = "# For all keys, see `p2pdiloco new --all OTHER.toml` or docs/reference/spec.md."

_TABLES = ("model", "adapter", "data", "inner", "outer", "sync", "rl", "limits", "security", "end")
_NOT_KEYS = (*_TABLES, "task_options", "genesis")
"""The fields of a spec that are not written among its top-level keys."""
_OPTIONAL_TABLES: dict[str, BaseModel] = {"adapter": AdapterSpec(), "rl": RlSpec()}
"""The tables that a draft may lack. The long form then shows them as comments."""

_HINTS = {
    "model.preset": "a new model; or checkpoint, a folder or a name on the hub",
    "model.module": "the first weights, and which tensors are trained, tied and frozen",
    "adapter.rank": "payloads grow in proportion to it",
    "adapter.alpha": "the adapter's output is scaled by alpha / rank",
    "adapter.targets": "the layers to adapt",
    "data.paths": "files, folders or glob patterns, relative to this file",
    "data.eval_paths": "validation files; without them, a part of large data is held out",
    "data.max_tokens": "take only the start of the data",
    "data.sequence_length": "in tokens",
    "data.augment": 'or "shift", "shift-and-flip"',
    "inner.optimizer": '"adamw" or "muon"',
    "inner.muon_learning_rate": "Muon's peak, for the hidden matrices",
    "inner.learning_rate": "AdamW's peak",
    "inner.batch_size": "per update, for one machine alone",
    "sync.strategy": '"quorum", or "gossip", which needs no synchronizer',
    "rl.code": "the rewards; every member must agree to run it",
    "rl.num_groups": "prompts per step; with 0, the step grows with the group",
    "rl.group_size": "answers per prompt",
    "rl.load_in_4bit": "every member quantizes the base, so that smaller GPUs can join",
    "limits.max_step_tokens": "the most tokens that count for one step of one member",
    "end.tokens": "merged tokens or images; without an end, run `p2pdiloco finish`",
    "end.epochs": "passes over the data; the learning rate decays towards the end",
}
"""Short comments on the keys that an owner is likely to change. The short form shows those that the
run uses."""
_EXAMPLES = {"data.paths": ["texts/"], "data.max_tokens": 100_000_000, "end.tokens": 50_000_000}
"""The values that the short form shows for keys that have none."""

_IMPLIED = (("tokenizer", "bytes"), ("source", "kjv"))
"""Keys and values that are never written, so that they follow a checkpoint or paths that the owner
adds later."""

_REGISTERED = {
    "task": data_task_names(),
    "merge": MERGE_RULES,
    "wire": CODECS,
    "mix_wire": CODECS,
    "environment": ENVIRONMENTS,
}
"""The registered names that the long form lists as the choices for each of these keys."""


def draft_text(draft: RunSpec, *, all_keys: bool = False) -> str:
    """Returns the draft as the text of a TOML file."""
    run = with_defaults(draft)
    render = _long_table if all_keys else _short_table
    unused = _unusable_keys(run) if all_keys else _keys_without_effect(run)
    parts = [_HEADER if all_keys else f"{_HEADER}\n{_POINTER}"]
    parts.append("\n".join(render("", draft, run, unused)))
    if draft.task_definition.options.model_fields:
        parts.append("\n".join(_options_table(draft)))
    for name in _TABLES:
        own = getattr(draft, name)
        if own:
            lines = list(render(f"{name}.", own, getattr(run, name), unused))
            if lines:
                parts.append("\n".join([f"[{name}]", *lines]))
        elif all_keys:
            absent = _OPTIONAL_TABLES[name]
            parts.append("\n".join([f"# [{name}]", *render(f"{name}.", absent, absent, unused)]))
    return "\n\n".join(parts) + "\n"


def _options_table(draft: RunSpec) -> Iterator[str]:
    """Yields the lines of the table [task_options].

    Both forms show all its keys, because they depend on the task and the manual cannot list them.
    """
    declared = draft.task_definition.options
    defaults = declared().model_dump(mode="json")
    given = draft.task_options or {}
    yield "[task_options]"
    for key, field in declared.model_fields.items():
        yield from _comment(field.description or "")
        if key in given:
            yield _line(key, given[key])
        else:
            yield f"# {_line(key, defaults.get(key))}"


def _short_table(prefix: str, own: BaseModel, run: BaseModel, unused: set[str]) -> Iterator[str]:
    """Yields the lines of one table in the short form.

    `own` is the table in the draft, and `run` is the same table with the recipe applied.
    """
    if isinstance(run, DataSpec) and run.source == "kjv" and "data.paths" not in unused:
        yield "# Without paths, the data is the King James Bible."
    for key, value in run:
        path = prefix + key
        hint = f"  # {_HINTS[path]}" if path in _HINTS else ""
        if path in _NOT_KEYS:
            continue
        if _is_set(own, key):
            yield _line(key, getattr(own, key)) + hint
        elif hint and path not in unused:
            shown = value or _EXAMPLES.get(path)
            if shown:
                yield f"# {_line(key, shown)}{hint}"


def _long_table(prefix: str, own: BaseModel, run: BaseModel, unused: set[str]) -> Iterator[str]:
    """Yields the lines of one table in the long form, with each key below its description."""
    if prefix:
        docstring = type(run).__doc__ or ""
        first_paragraph = docstring.split("\n\n")[0]
        yield from _comment(first_paragraph)
    for key, field in type(run).model_fields.items():
        path = prefix + key
        if path in _NOT_KEYS or (path in unused and not _is_set(own, key)):
            continue
        yield from _comment(field.description or "")
        if key in _REGISTERED:
            yield f"# One of: {', '.join(_REGISTERED[key])}."
        if _is_set(own, key):
            yield _line(key, getattr(own, key))
        else:
            yield f"# {_line(key, getattr(run, key))}"


def _unusable_keys(run: RunSpec) -> set[str]:
    """Returns the keys that this kind of run cannot use, or whose value cannot be shown."""
    keys = set(run.task_definition.foreign_keys)
    if run.model.checkpoint:  # Its default follows from the checkpoint, which is not read here.
        keys |= {"inner.learning_rate"}
    if not run.model.module:
        keys |= {"model.module", "limits.max_step_tokens"}
    if run.task_code:
        keys |= {"rl.environment", "data.source", "data.paths", "data.dataset"}
    if not run.shares_data:
        keys |= {"data.eval_paths"}
    return keys


def _keys_without_effect(run: RunSpec) -> set[str]:
    """Returns the keys that have no effect on the run as it stands, or that it would refuse."""
    inner = {key for key in _HINTS if key.startswith("inner.")}
    keys = _unusable_keys(run)
    if run.inner.optimizer != "muon":
        keys |= {"inner.muon_learning_rate"}
    if run.model.checkpoint:
        keys |= {"inner.optimizer"}
    if run.model.module:
        keys |= {*inner, "data.paths", "data.sequence_length"}
    if run.traits.rolls_out:
        keys |= {"data.paths", "inner.batch_size", "sync.strategy"}
    if not (run.data.paths or run.data.dataset):
        keys |= {"data.max_tokens"}
    if run.data.dataset:
        keys |= {"data.paths"}
    if run.end.epochs:
        keys |= {"end.tokens"}
    return keys


def _is_set(section: BaseModel, key: str) -> bool:
    """Returns whether the draft gives this key a value that is neither empty nor implied."""
    value = getattr(section, key)
    is_empty = value in (None, ()) or (key, value) in _IMPLIED
    return key in section.model_fields_set and not is_empty


def _line(key: str, value: object) -> str:
    if value in (None, ()):
        return f"{key} ="
    if isinstance(value, dict):
        table = tomlkit.inline_table()
        table.update(value)
        return f"{key} = {table.as_string()}"
    return f"{key} = {tomlkit.item(value).as_string()}"


def _comment(text: str) -> list[str]:
    one_line = " ".join(text.split())
    return [f"# {line}" for line in textwrap.wrap(one_line, 96)]
