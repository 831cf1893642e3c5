"""`p2pdiloco eval [RUN|MODEL ...] --data FILE`: scores and compares models on test rows.

This module finds what the names stand for. `p2pdiloco_daemon.workflows.evaluate` does the rest.
"""

import os
import sys
from contextlib import redirect_stdout
from dataclasses import replace
from pathlib import Path

from p2pdiloco.display import printable
from p2pdiloco.errors import UserError
from p2pdiloco.models.earlier import ADAPTER_CONFIG, model_below
from p2pdiloco_daemon.cli.node_client import ask_to_save
from p2pdiloco_daemon.owner.drafting.locations import data_of, hub_name_in
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.storage.layout import SPEC_FILE
from p2pdiloco_daemon.storage.local_runs import (
    LocalRun,
    Need,
    Purpose,
    choose_run,
    run_of,
)
from p2pdiloco_daemon.system.imports import lasting_imports
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.workflows.evaluate.ancestry import run_exported_to
from p2pdiloco_daemon.workflows.evaluate.options import EvalOptions, NamedModel, NamedRun
from p2pdiloco_daemon.workflows.evaluate.wrong_rows import require_writable
from p2pdiloco_daemon.workflows.export.freshness import (
    newest_peer,
    saved_progress,
    why_not_final,
    with_saved_models,
)


def run(options: EvalOptions) -> int:
    """Scores language models and their base on every row of your test files.

    It prints the loss and, where answers are short, the exact match and the commonest confusions.
    It also says whether the models clearly differ, and whether a run was trained on these rows. The
    files stay on this machine, and are read as in the run, unless options say otherwise.

    Example: p2pdiloco eval intents --data test.csv --wrong wrong.csv
    """
    options = _checked(options)
    models = [_named(name) for name in dict.fromkeys(options.models)]
    models = models or [_of_run(None, choose_run(None, Need.ANY, Purpose.READ))]
    # Imported late, because torch takes seconds and mistakes should be reported at once.
    with lasting_imports():
        quiet_libraries()
        from p2pdiloco_daemon.workflows.evaluate.job import evaluate
        from p2pdiloco_daemon.workflows.evaluate.report import paragraphs_of

    with redirect_stdout(sys.stderr):  # Remarks and questions are no part of the result.
        report = evaluate(options, models, tell=lambda line: print(printable(line)))
    if options.json:
        print(report.model_dump_json(indent=2))
        return 0
    print("\n\n".join(paragraphs_of(report)))
    if report.wrong_file:
        has_accuracy = report.models[-1].accuracy is not None
        which = "missed row" if has_accuracy else "row"
        why = "" if has_accuracy else " with the highest loss"
        print(f"\n{report.wrong_file} has the {plural(report.num_wrong_rows, which)}{why}.")
    elif options.wrong:
        print(f"\nNo row was missed, so {options.wrong} was not written.")
    return 0


def _checked(options: EvalOptions) -> EvalOptions:
    """Returns the options with their paths settled. Raises UserError for any that cannot work."""
    data = data_of(options.data, Path())
    if data.dataset:
        raise UserError(f"--data {data.dataset}: no such file or folder; it takes local files")
    if any(each.startswith("data.max_tokens=") for each in options.set):
        raise UserError("`eval` scores every row; leave out data.max_tokens")
    wrong = Path(os.path.expanduser(options.wrong)) if options.wrong else None
    if wrong:
        require_writable(wrong)
    return replace(options, data=data.paths, wrong=wrong)


def _named(name: str) -> NamedRun | NamedModel:
    """Looks for a folder with a model, then for a run, and then for a model on the hub."""
    path = Path(os.path.expanduser(name))
    folder = model_below(path) or path
    if any(os.path.isfile(folder / each) for each in ("config.json", ADAPTER_CONFIG)):
        return NamedModel(name, str(folder), run_exported_to(folder))
    if os.path.isfile(path / SPEC_FILE):
        return _of_run(name, run_of(path))
    if path.suffix == ".gguf" or any(path.glob("*.gguf")):
        raise UserError(f"{name} is GGUF, which `eval` cannot run; name its run instead")
    try:
        local = choose_run(name, Need.ANY, Purpose.READ)
    except UserError as error:
        repository = hub_name_in(name)
        if repository and "/" in repository and not os.path.exists(path):
            return NamedModel(repository, repository)
        raise UserError(
            f"{name} is neither a folder with a model, nor OWNER/NAME on the hub, and {error}"
        ) from error
    return _of_run(name, local)


def _of_run(name: str | None, local: LocalRun) -> NamedRun:
    """Finds the peer with the run's newest model, and warns if that is not the final one."""
    local = with_saved_models(local)
    print(f"run {local}{local.note.replace('--run', 'a name or an id')}", file=sys.stderr)
    for peer in local.peers:
        ask_to_save(peer.directory)
    source = newest_peer(local)
    progress = saved_progress(source, local)
    if not progress.has_model:
        raise UserError(f"the run {local} has no model on this machine yet; let it train first")
    if why_not_final(source, local):
        print(f"warning: this may not be its final model ({progress.words})", file=sys.stderr)
    return NamedRun(name or local.label, local, source)
