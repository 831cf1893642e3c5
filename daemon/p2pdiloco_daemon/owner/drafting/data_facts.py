"""Inspects the data that the options name, from one listing and one sample of each file.

What is looked for depends on the kind of run, so the data's place and kind are found first. The
options and those facts give a first draft, and the rows are then read as that draft would read
them. `base` is the folder of the spec file, and `reading` holds the keys of [data] that say how to
read a row, such as its columns. With `must_settle`, unclear columns are asked about or are an
error.
"""

import asyncio
import os
import sys
from collections import deque
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from pathlib import Path

from pydantic import TypeAdapter

from p2pdiloco.data.checks.refusals import settled
from p2pdiloco.data.classification.folders import look_like_images
from p2pdiloco.data.formats.reservoir import until_full
from p2pdiloco.data.limits import EmptyFileError
from p2pdiloco.data.reader import read_sources
from p2pdiloco.data.tables.columns import Keys
from p2pdiloco.data.tables.survey import CHARACTERS_MAX, ROWS_MAX, SampleCache
from p2pdiloco.errors import UserError, one_line
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import DataSpec, RunSpec
from p2pdiloco.spec.task import TaskTraits, task_traits
from p2pdiloco.spec.toml import read_tables
from p2pdiloco_daemon.owner.drafting.choices import described_run, require_learnable_pictures
from p2pdiloco_daemon.owner.drafting.facts import DataFacts, ModelFacts
from p2pdiloco_daemon.owner.drafting.locations import data_of, eval_paths_of, rl_files_of
from p2pdiloco_daemon.owner.drafting.options import DraftOptions
from p2pdiloco_daemon.owner.preflight.launch import SURVEY, Survey, SurveyRequest
from p2pdiloco_daemon.owner.trl_arguments import read_script, settings_of
from p2pdiloco_daemon.storage.local_runs import name_from
from p2pdiloco_daemon.system.imports import import_failure
from p2pdiloco_daemon.system.processes.call import ChildFailed, Timeouts, call_in_child
from p2pdiloco_daemon.system.processes.forkserver import GetForkserver
from p2pdiloco_daemon.system.progress import timer
from p2pdiloco_daemon.system.signals import interruptible
from p2pdiloco_daemon.training.column_choice import (
    SURVEY_S,
    picture_columns,
    settled_columns,
    with_other_tables,
)

_SURVEYING = "fitting the settings to the data"


def inspect_data(
    options: DraftOptions, model: ModelFacts | None, file: Path, *, must_settle: bool
) -> DataFacts:
    """Returns the facts about the data for the spec `file`, without its tokens. Raises UserError.

    If the file exists, only the data's place and kind are found. Otherwise this may ask the owner
    about columns, and creates the file's folder.
    """
    base = file.parent
    is_new = not os.path.lexists(file)
    cache = SampleCache()
    code = Path(options.code).expanduser() if options.code and is_new else None
    facts = DataFacts(
        source=data_of(options.data, base, is_own=options.own_data),
        eval_paths=eval_paths_of(options.eval_data, base),
        rl_files=rl_files_of(options.code, options.prompts, base),
        script_settings=settings_of(read_script(code)),
        is_mostly_images=not options.task and look_like_images(options.data, Path()),
    )
    if options.data:
        with suppress(OSError):  # `write_draft` reports a folder that cannot be made.
            base.mkdir(parents=True, exist_ok=True)  # The data's paths are relative to it.
    if _may_have_pictures(options, model, facts.source, None if is_new else file):
        named = _named_for_pictures(options)
        facts = replace(facts, pictures=picture_columns(facts.source, base, named, cache))
    if not is_new:
        return facts
    require_learnable_pictures(options, model, facts)
    name = name_from(file)
    draft = described_run(options, name, model, facts)
    facts = replace(facts, is_sampled=True)
    if draft.traits.takes_pictures:
        return facts
    # `new` does not wait for a hub that it could not reach for the model.
    may_ask_hub = must_settle or bool(model and model.config)
    is_readable = may_ask_hub if draft.data.dataset else bool(options.data)
    has_rows = draft.traits.has_sequences and is_readable
    reading: Keys = {key.removeprefix("data."): value for key, value in options.columns.items()}
    facts = replace(facts, reading=reading)
    # Columns matter if the owner names some, if the task is still open, or if it learns answers.
    if has_rows and (reading or not draft.task or draft.traits.marks_answers):
        facts = _with_columns(facts, draft, base, reading, cache, must_settle)
    with timer("checking the rows"):
        shown = _checked_rows(described_run(options, name, model, facts), base, cache)
    return replace(facts, reading={**facts.reading, **shown})


def survey_tokens(
    draft: RunSpec, base: Path, fixed: Collection[str], get_forkserver: GetForkserver
) -> Survey | None:
    """Tokenizes a sample for a pretrained model. Returns None unless the run has text to fit to.

    The keys in `fixed` keep their values. A child process does the work unless transformers is
    imported already, because `train` goes on to run a peer in this one. Raises UserError.
    """
    has_data = draft.data.paths or draft.data.dataset or draft.traits.rolls_out
    if not (draft.traits.has_sequences and has_data):
        return None
    request = SurveyRequest(draft=draft, base=base, fixed=list(fixed))
    try:
        base.mkdir(parents=True, exist_ok=True)  # The draft's paths are relative to this folder.
        if "transformers" in sys.modules:
            from p2pdiloco_daemon.owner.preflight.survey import survey

            with timer(_SURVEYING):
                return survey(request)
        forkserver = get_forkserver()  # Its children would inherit a timer that is running.
        timeouts = Timeouts(total_s=SURVEY_S)
        with timer(_SURVEYING), interruptible():
            return asyncio.run(call_in_child(SURVEY, request, timeouts, forkserver=forkserver))
    except (ChildFailed, OSError) as error:
        if import_failure(error):
            raise
        raise UserError(f"no sample of the data could be read: {one_line(error)}") from error


def _with_columns(
    facts: DataFacts, draft: RunSpec, base: Path, named: Keys, cache: SampleCache, must_settle: bool
) -> DataFacts:
    """Returns the facts with the columns to learn from, of which the owner has `named` some."""
    wants_pairs = draft.task_definition.rows == "pairs"
    data = with_defaults(draft).data
    table_notes: list[str] = []
    if not wants_pairs:
        with timer("looking for tables"):
            data, table_notes = with_other_tables(data, base, named, cache)
    keys, notes = settled_columns(
        data, base, named, wants_pairs=wants_pairs, must_settle=must_settle, cache=cache
    )
    reading: dict[str, object] = dict(keys)
    if data.other_tables:
        reading["other_tables"] = [list(columns) for columns in data.other_tables]
    return replace(facts, reading=reading, notes=(*notes, *table_notes))


def _may_have_pictures(
    options: DraftOptions, model: ModelFacts | None, source: DataSpec, existing: Path | None
) -> bool:
    """Returns whether pictures in the data could matter for the draft.

    An `existing` spec file keeps its task. A dataset on the hub is slow to inspect, so that is
    left to the survey unless the model takes pictures.
    """
    if options.is_rl or not options.data:
        return False
    if options.task:
        return not existing and task_traits(options.task).takes_pictures
    if existing:
        return bool(source.paths) and _is_picture_run(existing)
    return not source.dataset or bool(model and model.takes_pictures)


def _is_picture_run(file: Path) -> bool:
    """Returns whether the spec file's task learns from pictures."""
    with suppress(UserError):
        task = read_tables(file).get("task") if os.path.isfile(file) else None
        return task_traits(str(task)).takes_pictures
    return False


def _named_for_pictures(options: DraftOptions) -> Keys:
    given = [*options.columns, "data.image_column", "data.header"]
    settings = options.settings
    named = {key.removeprefix("data."): settings[key] for key in given if key in settings}
    return TypeAdapter(Keys).validate_python(named)


def _checked_rows(draft: RunSpec, base: Path, cache: SampleCache) -> dict[str, object]:
    """Returns the keys of [data] that the rows settle, if the data is small enough to read now.

    Raises UserError if they leave a doubt, or if a named file is empty. Larger data, and any other
    fault, which an edit of the draft may mend, is left to the check that precedes the signing.
    """
    traits = draft.traits
    has_usual_reader = traits.reader == TaskTraits().reader
    has_rows = traits.has_sequences and has_usual_reader
    if not (has_rows and draft.data.paths) or draft.data.max_tokens:
        return {}
    data = with_defaults(draft).data
    try:
        sources, report = cache.listing(data, base)
        records = (record for _, record in read_sources(sources, data, report))
        head = until_full(islice(records, ROWS_MAX), lambda each: len(str(each)), CHARACTERS_MAX)
        deque(head, maxlen=0)  # Reading these rows fills the report.
        if next(records, None):  # The data is too large to read now.
            return {}
    except EmptyFileError:
        raise
    except UserError:
        return {}
    # The only such key says whether a number that answers a multiple choice is a position or text.
    # "text" is not written to the spec, where it would go on applying after the data has changed.
    numbers = settled(data, report).answer_numbers
    if numbers in (data.answer_numbers, "text"):
        return {}
    return {"answer_numbers": numbers}
