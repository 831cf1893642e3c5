"""Chooses the options that `train --from RUN` takes over from the earlier run.

What the owner chose carries over, unless the command chooses anew. What was fitted to the model or
the data is fitted again, unless that stays the same.
"""

import os
from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from p2pdiloco.recipes.current import rl_rate, width_in
from p2pdiloco.recipes.drafts import EPOCHS_MAX, FINE_TUNING_EPOCHS, fine_tuning, for_task
from p2pdiloco.recipes.resolve import settings_of
from p2pdiloco.spec import DataSpec, RunSpec
from p2pdiloco.spec.toml import flatten
from p2pdiloco_daemon.owner.drafting.options import END_KEYS, DraftOptions
from p2pdiloco_daemon.owner.drafting.settings import COLUMN_KEYS

_RATE = "inner.learning_rate"
_NEVER = (
    *("name", "task", "model", "adapter.start", "rl.code", "rl.prompts", *END_KEYS),
    *("data.source", "data.paths", "data.eval_paths", "data.dataset"),
    *("data.tokenizer", "data.chat_template"),
)
"""The keys that come with the earlier result or from other options, and all that name a file."""


@dataclass(frozen=True, slots=True)
class EarlierSettings:
    """The signed spec of the earlier run, and what its owner's machine knows beside it."""

    spec: RunSpec
    folder: Path | None = None
    """The folder of its spec file, or None on a member's machine, where its paths mean nothing."""
    in_file: Collection[str] = ()
    """The keys of the recipe that the spec file has set."""
    by_options: Collection[str] = ()

    @property
    def data(self) -> tuple[str, ...]:
        """The run's files or its dataset, as `--data` would name them in the working directory."""
        dataset = self.spec.data.dataset
        if dataset and self.folder and not (self.folder / dataset).exists():
            return (dataset,)
        return self.paths([dataset, *self.spec.data.paths])

    def paths(self, names: Iterable[str | None]) -> tuple[str, ...]:
        """Returns the run's paths as they are seen from the working directory."""
        if self.folder is None:
            return ()
        return tuple(_from_here(self.folder, name) for name in names if name)


def inherit(given: DraftOptions, earlier: EarlierSettings) -> DraftOptions:
    """Returns the options with the earlier run's in place of those that are not given."""
    spec = earlier.spec
    has_same_data = not (given.data or given.is_rl) or (given.is_rl and spec.rl is not None)
    options = replace(given, adapter=given.adapter or ("lora" if spec.adapter else "none"))
    if has_same_data:
        options = _with_sources(options, earlier)
    if has_same_data or ":" in (spec.task or ""):  # The data suggests no task of a package.
        options = replace(options, task=options.task or spec.task)
    if not options.is_rl:
        options = replace(options, own_data=options.own_data or spec.data.source == "own")
    if not (options.eval_data or options.is_rl or options.own_data):
        options = replace(options, eval_data=earlier.paths(spec.data.eval_paths))
    if not options.names_an_end and options.is_rl == bool(spec.rl):
        is_fitted = spec.end.epochs in range(FINE_TUNING_EPOCHS, EPOCHS_MAX + 1)
        is_refitted = is_fitted and not has_same_data and "end.epochs" not in earlier.by_options
        epochs = None if is_refitted else spec.end.epochs
        options = replace(options, epochs=epochs, end_tokens=spec.end.tokens)
    settings = {
        key: value
        for key, value in _chosen_settings(earlier).items()
        if _still_holds(key, options, earlier, has_same_data)
    }
    return replace(options, settings={**settings, **given.settings})


def _with_sources(options: DraftOptions, earlier: EarlierSettings) -> DraftOptions:
    rl = earlier.spec.rl
    if rl is None:
        return replace(options, data=earlier.data)
    code = options.code or next(iter(earlier.paths([rl.code])), None)
    prompts = options.prompts or next(iter(earlier.paths([rl.prompts])), None)
    return replace(options, code=code, prompts=prompts)


def _chosen_settings(earlier: EarlierSettings) -> dict[str, Any]:
    """Returns the values that the run does not have from a default or a recipe."""
    spec = earlier.spec
    values = flatten(spec.model_dump(mode="json", exclude={"genesis"}))
    undefaulted = flatten(spec.model_dump(mode="json", exclude={"genesis"}, exclude_defaults=True))
    keys = {*(undefaulted.keys() - settings_of(spec).keys()), *earlier.in_file} - {_RATE}
    keys = keys - {"adapter.targets"} | {*earlier.by_options}
    if spec.model.checkpoint and spec.inner.learning_rate != _default_rate(spec):
        keys.add(_RATE)
    return {
        key: values[key]
        for key in sorted(keys)
        if values.get(key) is not None and not {key, key.partition(".")[0]} & {*_NEVER}
    }


def _default_rate(spec: RunSpec) -> float:
    width = width_in(spec.genesis.config or {}) if spec.genesis else None
    if spec.rl:
        return rl_rate(width, has_adapter=spec.adapter is not None)
    draft = fine_tuning(spec.name, "base", DataSpec(), spec.adapter, width=width)
    return for_task(draft, spec.task).inner.learning_rate


def _still_holds(
    key: str, options: DraftOptions, earlier: EarlierSettings, has_same_data: bool
) -> bool:
    """Returns whether the earlier value of a key suits the new run's task, method and data."""
    spec = earlier.spec
    has_same_task = (
        options.is_rl if spec.rl else not options.is_rl and options.task in (None, spec.task)
    )
    has_same_method = (options.adapter == "lora") == bool(spec.adapter)
    match key.partition(".")[0]:
        case "adapter":
            return has_same_method
        case "data" if key in COLUMN_KEYS and options.columns:
            return False
        case "data" if has_same_data or key == "data.system":
            return has_same_task or key == "data.system"
        case "data":
            has_same_form = bool(_suffixes(options.data) & _suffixes(earlier.data))
            is_about_form = key != "data.sequence_length"
            return key in earlier.by_options and (has_same_form or not is_about_form)
        case "task_options":
            return options.task == spec.task
    return key == "seed" or (has_same_task and has_same_method)


def _suffixes(paths: Iterable[str]) -> set[str]:
    return {os.path.splitext(path)[1] for path in paths}


def _from_here(folder: Path, name: str) -> str:
    return name if name.startswith(("/", "~")) else os.path.relpath(folder / name)
