"""`p2pdiloco service install | remove | status`: a node that starts at login."""

import argparse
import os
import shlex
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from p2pdiloco.display import printable
from p2pdiloco.errors import UserError
from p2pdiloco_daemon.cli import join
from p2pdiloco_daemon.cli.directories import data_directory, last_node
from p2pdiloco_daemon.limits.files import load_record
from p2pdiloco_daemon.service.job import Job, ServiceManager, kept_environment
from p2pdiloco_daemon.service.launchd import Launchd
from p2pdiloco_daemon.service.log_files import LOG_FILE, last_note
from p2pdiloco_daemon.service.service_file import install, installed_job, remove
from p2pdiloco_daemon.service.systemd import Systemd
from p2pdiloco_daemon.storage.join_options import KEPT, option_words, remembered_options
from p2pdiloco_daemon.storage.lock_probe import is_in_use
from p2pdiloco_daemon.storage.node_directory import JOIN_FILE

_ENDS = {"left": "this node has left its run", "finished": "this node's run is finished"}


def add_parser(commands: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    parser = commands.add_parser(
        "service",
        help="start this machine's node at login",
        description="Runs a node that has joined a run in the background, at a low priority: as a "
        "systemd user unit on Linux, and as a launchd agent on macOS. It needs no root.",
    )
    actions = parser.add_subparsers(title="actions", metavar="ACTION", required=True)
    installing = actions.add_parser(
        "install",
        help="start the node now, at each login and after a crash",
        description="Starts the node now, at each login and after a crash, until it leaves or its "
        "run is finished. There is one service for each user, which this replaces.",
    )
    installing.add_argument(
        "--dir", type=Path, help="directory of the node (default: that of the run joined last)"
    )
    installing.add_argument(
        "options",
        nargs="*",
        metavar="OPTION",
        help="after `--`: options of `join`, such as -- --device cpu --port 8701 (default: those "
        "with which the node was last started)",
    )
    installing.set_defaults(run=run_install)
    actions.add_parser(
        "remove", help="stop the service and remove its file; the node's files stay"
    ).set_defaults(run=run_remove)
    actions.add_parser(
        "status", help="show whether the service runs, and why not; exits with 1 if it does not"
    ).set_defaults(run=run_status)


def run_install(arguments: argparse.Namespace) -> int:
    given = _join_options(arguments.options) if arguments.options else None
    directory = _node_directory(arguments.dir)
    options = remembered_options(directory) if given is None else given
    notes = data_directory().absolute() / "service"
    job = Job(Path(sys.executable), notes, directory, options or ())
    manager, was_in_use = _manager(), is_in_use(directory)
    before = install(manager, job, kept_environment(os.environ))
    lines = ["The service is installed; `p2pdiloco service status` tells how it is doing."]
    if before and before.directory != directory:
        lines.append(f"It replaces the one for {before.directory}.")
    if was_in_use and not (before and before.directory == directory):
        lines.append(
            "The node already runs, such as in a terminal. The service takes over when you "
            "stop that one with Ctrl-C."
        )
    if options is None:
        lines.append(
            "The options of the last `join` are not known, so it has none; to give some: "
            "p2pdiloco service install -- --device cpu"
        )
    _show(lines, [*_rows(manager, job), ("starts", manager.starts())])
    return 0


def run_remove(arguments: argparse.Namespace) -> int:
    if job := remove(_manager()):
        _show([f"The service is stopped and removed. The node's files stay in {job.directory}."])
    else:
        print("No service is installed.")
    return 0


def run_status(arguments: argparse.Namespace) -> int:
    manager = _manager()
    job = installed_job(manager)
    manager.require_usable()
    if job is None:
        print("No service is installed; `p2pdiloco service install` starts the node at login.")
        return 1
    is_running = manager.is_running()
    rows = [("last event", last_note(job.notes) or "none yet"), *_rows(manager, job)]
    sentence = "The service is running." if is_running else _why_stopped(job)
    _show([sentence], [*rows, ("starts", manager.starts())])
    return 0 if is_running else 1


def _manager() -> ServiceManager:
    return Launchd() if sys.platform == "darwin" else Systemd()


def _node_directory(chosen: Path | None) -> Path:
    directory = Path(os.path.realpath(os.path.expanduser(chosen or last_node())))
    if not os.path.exists(directory / JOIN_FILE):
        raise UserError(
            f"no node has joined a run in {directory}; do that once: "
            f"p2pdiloco join INVITE --dir {shlex.quote(str(directory))}"
        )
    if ended := load_record(directory).ended:
        raise UserError(f"{_ENDS[ended]}, so the service would not start it; {_rejoin(directory)}")
    return directory


def _join_options(words: Sequence[str]) -> tuple[str, ...]:
    """Checks them with the parser of `join`, which exits if it finds a mistake."""
    commands = argparse.ArgumentParser(prog="p2pdiloco").add_subparsers()
    join.add_parser(commands)
    given, defaults = (commands.choices["join"].parse_args(each) for each in (words, []))
    if given.invite:
        raise UserError(
            "the service takes no invite, which is a secret; run `p2pdiloco join INVITE` once, "
            "and then `p2pdiloco service install`"
        )
    if given.dir:
        raise UserError("put --dir before the `--`")
    for name, value in vars(given).items():
        if name not in KEPT and value != getattr(defaults, name):
            raise UserError(
                f"--{name.replace('_', '-')} is not for the service, because the node remembers "
                "it; give it to `p2pdiloco join` once, or a limit to `p2pdiloco limit`"
            )
    return option_words(given)


def _why_stopped(job: Job) -> str:
    if not os.path.exists(job.python):
        return f"The service cannot start, because {job.python} is gone; install it again."
    if ended := load_record(job.directory).ended:
        return f"The service has stopped, because {_ENDS[ended]}; {_rejoin(job.directory)}."
    return "The service is not running; `p2pdiloco service install` starts it again."


def _rejoin(directory: Path) -> str:
    return f"to take part again: p2pdiloco join --dir {shlex.quote(str(directory))}"


def _rows(manager: ServiceManager, job: Job) -> Iterator[tuple[str, str]]:
    yield "runs", shlex.join(["p2pdiloco", "join", f"--dir={job.directory}", *job.options])
    yield "file", str(manager.path)
    yield "log", str(job.notes / LOG_FILE)


def _show(sentences: Sequence[str], rows: Iterable[tuple[str, str]] = ()) -> None:
    for line in (*sentences, *(f"{name:<12}{text}" for name, text in rows)):
        print(printable(line))
