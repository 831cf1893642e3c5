"""Decides how a member's own files are read.

The run's columns apply if the files have them, and the member has named no others. Otherwise the
columns are chosen as for a `train` that has no terminal to ask at.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path

from pydantic import ValidationError

from p2pdiloco.data.cells import column_name
from p2pdiloco.data.row_shapes.rows import Shapes
from p2pdiloco.data.tables.columns import Keys, with_keys
from p2pdiloco.data.tables.survey import DataSurvey, SampleCache, read_error
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec
from p2pdiloco.spec.task import TaskDefinition, TaskTraits
from p2pdiloco_daemon.member.own_settings import COLUMN_KEYS, ROW_KEYS
from p2pdiloco_daemon.training.column_choice import (
    doubt_about_pictures,
    picture_columns,
    settled_columns,
    with_other_tables,
)

_TABLE_KEYS = {*COLUMN_KEYS, "header", "labelled", "other_tables"}
"""The keys of a run that describe its owner's table."""
_HERE = Path()
"""The base of a member's paths, which are absolute."""


def own_data_spec(
    of_run: DataSpec, task: TaskDefinition, settings: Sequence[str]
) -> tuple[DataSpec, list[str]]:
    """Returns the table [data] for the member's files, and notes on it. Raises UserError.

    `of_run` is the run's table with the member's paths, and `settings` are the member's own.
    """
    named, others = _parsed(settings)
    unused = sorted({*named, *others} & {*task.traits.foreign_data_keys})
    if unused:
        raise UserError(f"this run's task has no use for data.{unused[0]}; leave it out")
    # The owner's decisions on doubtful rows do not apply to these files, so they are reset.
    of_run = of_run.model_copy(update={key: getattr(DataSpec(), key) for key in ROW_KEYS})
    data = _validated(dict(of_run) | others)
    if task.traits.classifies_images:
        return with_keys(data, named), []
    cache = SampleCache()
    if not named and _applies(data, task, cache):
        return data, []
    # The run's columns do not apply, so its description of the table is dropped and made anew.
    shared = of_run.model_dump(exclude=_TABLE_KEYS)
    data = _validated(shared | {"class_names": True} | others)
    if task.traits.takes_pictures:
        return _with_picture_columns(data, named, cache), []
    wants_pairs = task.rows == "pairs"
    table_notes: list[str] = []
    if task.traits.imitates_answers:
        data, table_notes = with_other_tables(data, _HERE, named, cache)
    keys, notes = settled_columns(
        data, _HERE, named, wants_pairs=wants_pairs, must_settle=True, cache=cache
    )
    return _validated(dict(with_keys(data, keys))), notes + table_notes


def _parsed(settings: Sequence[str]) -> tuple[Keys, dict[str, str]]:
    """Returns the columns that the settings name, and their other keys."""
    pairs = [setting.removeprefix("data.").split("=", 1) for setting in settings]
    named: Keys = {key: value for key, value in pairs if key in COLUMN_KEYS}
    prompts = [value for key, value in pairs if key == "prompt_column"]
    if len(prompts) > 1:
        named["prompt_column"] = prompts
    return named, {key: value for key, value in pairs if key not in COLUMN_KEYS}


def _validated(values: Mapping[str, object]) -> DataSpec:
    try:
        return DataSpec.model_validate(values, strict=False)
    except ValidationError as error:
        first = error.errors()[0]
        key = ".".join(map(str, ("data", *first["loc"])))
        raise UserError(f"{key}: {first['msg'].removeprefix('Value error, ')}") from error


def _applies(data: DataSpec, task: TaskDefinition, cache: SampleCache) -> bool:
    """Returns whether the files have the columns that the run names, or its task needs none."""
    traits = task.traits
    has_own_reader = traits.reader != TaskTraits().reader
    if has_own_reader and not traits.takes_pictures:
        return True  # An extension reads formats of its own.
    # Each entry lists the columns of one table that the run can read. One match is enough.
    tables = [*Shapes(data).named, *data.other_tables]
    if data.image_column:
        answer = (data.completion_column,) if data.completion_column else ()
        tables = [(data.image_column, *names) for names in tables or [answer]]
    if not tables:
        return not traits.marks_answers and read_error(data, _HERE, cache) is None
    survey = DataSurvey(data, _HERE, cache)
    return any(survey.with_columns(list(map(column_name, names))).rows for names in tables)


def _with_picture_columns(data: DataSpec, named: Keys, cache: SampleCache) -> DataSpec:
    choice = picture_columns(data, _HERE, named, cache)
    if choice is None:  # The reader says what is wrong with the data.
        return with_keys(data, named)
    if not choice.is_clear:
        raise UserError(doubt_about_pictures(choice))
    data = data.model_copy(update={"question": data.question or choice.question})
    return with_keys(data, choice.keys)
