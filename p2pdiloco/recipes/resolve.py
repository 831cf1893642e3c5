"""Fills in the keys that a draft leaves out, from the recipe of its kind."""

from typing import Any

from pydantic import ValidationError

from p2pdiloco.errors import UserError
from p2pdiloco.recipes.current import Recipe, recipe_for, widest_window
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.section import Section
from p2pdiloco.spec.toml import describe_errors

_TABLES = ("inner", "outer", "sync", "rl", "security")
"""The tables in which recipes may set any key."""

_DATA_KEYS = ("long_rows", "prefix_trees")
"""The keys of [data] that recipes may set. The others describe the owner's files."""

_ONLY_WITH = {
    "inner.muon_learning_rate": ("inner.optimizer", "muon"),
    "inner.muon_momentum": ("inner.optimizer", "muon"),
    "outer.trend_decay": ("outer.momentum", 0.0),
    "sync.error_decay": ("sync.wire", "sparse"),
    "sync.error_lookahead": ("sync.wire", "sparse"),
}
"""Keys that a run gets from its recipe only if another key has a certain value.

For example, a run without Muon does not get Muon's learning rate.
"""


def with_defaults(
    draft: RunSpec, started: RunSpec | None = None, *, width: int | None = None
) -> RunSpec:
    """Returns the draft with values for all keys that it leaves out.

    If the draft's run has `started`, the recipe's keys get that run's values. `width` is that of
    the draft's checkpoint. Raises UserError if the draft's keys cannot be made to fit its recipe.
    """
    settings = _resolved(draft, width)
    if started:
        run_settings = settings | settings_of(started)
        # A run that goes on from an earlier one has that one's fragments, whatever its recipe.
        left_out = {*recipe_for(draft), "sync.num_fragments"} - given_in(draft).keys()
        if started.sync.pacing == "fixed":  # The run has no slack to give to a paced draft.
            left_out.discard("sync.slack_steps")
        settings |= {key: run_settings[key] for key in left_out}
    options = draft.task_definition.read_options(draft.task_options or {})
    fields = dict(_with_settings(draft, settings))
    fields["task_options"] = options.model_dump(mode="json", by_alias=True)
    try:
        return RunSpec.model_validate(fields)
    except ValidationError as error:
        raise UserError(describe_errors(error, f"run {draft.name}")) from error


def settings_of(spec: RunSpec) -> dict[str, Any]:
    """Returns every key that a recipe could set, as `table.key`, with its value in the spec."""
    settings = {f"{name}.{key}": value for name, table in _tables(spec) for key, value in table}
    return settings | {f"data.{key}": getattr(spec.data, key) for key in _DATA_KEYS}


def given_in(draft: RunSpec) -> dict[str, Any]:
    """Returns the entries of `settings_of` that the draft sets explicitly."""
    tables = [*_tables(draft), ("data", draft.data)]
    given = {f"{name}.{key}" for name, table in tables for key in table.model_fields_set}
    return {key: value for key, value in settings_of(draft).items() if key in given}


def _tables(spec: RunSpec) -> list[tuple[str, Section]]:
    """Returns those of `_TABLES` that the spec has, each with its name."""
    tables = [(name, getattr(spec, name)) for name in _TABLES]
    return [(name, table) for name, table in tables if table]


def _resolved(draft: RunSpec, width: int | None) -> dict[str, Any]:
    """Returns the draft's final settings, as `table.key`.

    The recipe overrides the spec's defaults, and the draft's own keys override both. Keys that
    depend on a feature which the run lacks get no value from the recipe. Keys of the period that
    the draft leaves out are then adjusted to fit the others.
    """
    without_recipe = settings_of(draft)
    given = given_in(draft)
    recipe = recipe_for(draft, width)
    settings = without_recipe | recipe | given
    for key, (required_key, required_value) in _ONLY_WITH.items():
        if settings[required_key] != required_value:
            settings[key] = without_recipe[key]
    if not (settings["inner.autoscale"] and settings["sync.adaptive"]):
        settings["outer.trend_decay"] = without_recipe["outer.trend_decay"]
        settings["inner.batch_divisor"] = without_recipe["inner.batch_divisor"]
    if settings["inner.batch_divisor"] == 1:
        settings["inner.critical_batch_size"] = without_recipe["inner.critical_batch_size"]
    settings = _with_fitting_period(settings, given)
    if "sync.slack_steps" in recipe and "sync.slack_steps" not in given:
        settings |= widest_window(settings["sync.inner_steps"])
    return settings


def _with_fitting_period(settings: Recipe, given: Recipe) -> Recipe:
    """Adjusts the keys of the period that are not `given`, so that they fit together.

    If `sync.inner_steps` is given, the fragments and the overlap shrink to fit it. Otherwise it
    grows to fit them and the slack.
    """
    if "sync.inner_steps" not in given:
        steps_min = max(settings["sync.overlap_steps"], settings["sync.slack_steps"]) + 1
        steps = max(settings["sync.inner_steps"], settings["sync.num_fragments"], steps_min)
        return settings | {"sync.inner_steps": steps}
    steps = given["sync.inner_steps"]
    fitting = {
        "sync.num_fragments": min(settings["sync.num_fragments"], steps),
        "sync.overlap_steps": min(settings["sync.overlap_steps"], max(1, steps - 1)),
    }
    return settings | fitting | given


def _with_settings(draft: RunSpec, settings: Recipe) -> RunSpec:
    """Returns the draft with these settings, without validating it."""
    for path, value in settings.items():
        table, key = path.split(".")
        section = getattr(draft, table).model_copy(update={key: value})
        draft = draft.model_copy(update={table: section})
    return draft
