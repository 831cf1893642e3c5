"""`p2pdiloco eval [RUN|MODEL ...] --data FILE`: scores and compares models on test rows.

This module finds what the names stand for. `p2pdiloco_daemon.workflows.evaluate` does the rest.
"""

import argparse
import os
import sys
from contextlib import redirect_stdout
from pathlib import Path

from p2pdiloco.display import printable
from p2pdiloco.errors import UserError
from p2pdiloco.models.earlier import ADAPTER_CONFIG, model_below
from p2pdiloco_daemon.cli.options.reading_flags import add_reading_flags
from p2pdiloco_daemon.cli.peers.saving import ask_to_save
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
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.system.number_arguments import count_of
from p2pdiloco_daemon.workflows.evaluate.ancestry import run_exported_to
from p2pdiloco_daemon.workflows.evaluate.options import EvalOptions, NamedModel, NamedRun
from p2pdiloco_daemon.workflows.evaluate.wrong_rows import require_writable
from p2pdiloco_daemon.workflows.export.freshness import (
    newest_peer,
    saved_progress,
    why_not_final,
    with_saved_models,
)


def add_parser(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "eval",
        description="Scores language models and their base on every row of your test files. It "
        "prints the loss and, where answers are short, the exact match and the commonest "
        "confusions. It also says whether the models clearly differ, and whether a run was "
        "trained on these rows. The files stay on this machine.",
    )
    parser.add_argument(
        "models",
        nargs="*",
        metavar="RUN|MODEL",
        help="a run's name or the beginning of its id, for the model that `export` would write; or "
        "a model or an adapter, as a folder or a name on the hub (default: the only run that is "
        "running, else the one started last)",
    )
    parser.add_argument(
        "--data",
        nargs="+",
        action="extend",
        required=True,
        metavar="PATH",
        help="files, folders or glob patterns with the test rows, in any format that `train` reads",
    )
    parser.add_argument(
        "--wrong",
        type=Path,
        metavar="FILE",
        help="write the missed rows with the models' answers to this new .csv, .xlsx or .jsonl "
        "file, which `train` can read; where answers are long, those with the highest loss",
    )
    parser.add_argument("--no-base", action="store_true", help="do not score the models' base")
    parser.add_argument("--json", action="store_true", help="print the result as JSON")
    parser.add_argument(
        "--max-length",
        type=count_of("tokens", 1 << 20),
        metavar="N",
        help="the most tokens of an example (default: 2048, or a run's length if that is more)",
    )
    parser.add_argument("--device", default="auto", help="as in `join` (default: auto)")
    add_reading_flags(parser.add_argument_group("how the files are read (default: as in the run)"))
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    options = _options(arguments)
    quiet_libraries()
    # Imported late, because torch takes seconds and mistakes should be reported at once.
    from p2pdiloco_daemon.workflows.evaluate.job import evaluate
    from p2pdiloco_daemon.workflows.evaluate.report import paragraphs_of

    with redirect_stdout(sys.stderr):  # Remarks and questions are no part of the result.
        report = evaluate(options, tell=lambda line: print(printable(line)))
    if arguments.json:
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


def _options(arguments: argparse.Namespace) -> EvalOptions:
    data = data_of(arguments.data, Path())
    if data.dataset:
        raise UserError(f"--data {data.dataset}: no such file or folder; it takes local files")
    settings = tuple(arguments.set or ())
    if any(each.startswith("data.max_tokens=") for each in settings):
        raise UserError("`eval` scores every row; leave out data.max_tokens")
    wrong = Path(os.path.expanduser(arguments.wrong)) if arguments.wrong else None
    if wrong:
        require_writable(wrong)
    models = tuple(map(_named, dict.fromkeys(arguments.models)))
    return EvalOptions(
        models=models or (_of_run(None, choose_run(None, Need.ANY, Purpose.READ)),),
        paths=data.paths,
        settings=settings,
        length=arguments.max_length,
        wrong=wrong,
        scores_base=not arguments.no_base,
        device=arguments.device,
    )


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
