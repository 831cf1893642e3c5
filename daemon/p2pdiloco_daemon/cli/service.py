"""`p2pdiloco service install | remove | status`: manages a peer that starts at login.

The peer is a node, a bootstrap peer or a relay, as its `Role` says.

A `Job` describes what the service runs, and systemd or launchd installs it. The service starts the
peer with the options of its last start, so the peer must have been started by hand once.
"""

import os
import shlex
import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Literal

from p2pdiloco.display import printable
from p2pdiloco.errors import UserError
from p2pdiloco_daemon.cli import join
from p2pdiloco_daemon.limits.record import why_ended
from p2pdiloco_daemon.options.flags import Flag, Operand, Options, flag_of
from p2pdiloco_daemon.options.shared import DIRECTORY, RUN
from p2pdiloco_daemon.service.job import (
    BOOTSTRAP_PEER,
    NODE,
    RELAY,
    ROLES,
    Job,
    Role,
    ServiceManager,
    install,
    installed_job,
    kept_environment,
    remove,
)
from p2pdiloco_daemon.service.launchd import Launchd
from p2pdiloco_daemon.service.supervisor import LOG_FILE, last_note
from p2pdiloco_daemon.service.systemd import Systemd
from p2pdiloco_daemon.storage.directories import data_directory, relay_directory
from p2pdiloco_daemon.storage.followed_runs import FOLLOW_FLAG, newest_node
from p2pdiloco_daemon.storage.join_options import remembered_options
from p2pdiloco_daemon.storage.layout import is_in_use
from p2pdiloco_daemon.storage.local_runs import Need, take_directory
from p2pdiloco_daemon.storage.node_directory import JOIN_FILE
from p2pdiloco_daemon.storage.ownership import OWNERS_FOLDER, RELAY_FILE

_ENDS = {"left": "this node has left its run", "finished": "this node's run is finished"}
_MARKS = {RELAY: RELAY_FILE, NODE: JOIN_FILE, BOOTSTRAP_PEER: OWNERS_FOLDER}
"""The file or folder that identifies each role's directory.

A relay's directory also has the file of a node, so the relay comes first.
"""


def _role_flag(role: Role) -> Flag:
    text = f"act on this machine's {role.noun} instead of its node"
    return Flag(text, names=f"--{role.name}", const=role, one_of="role")


@dataclass(frozen=True, kw_only=True)
class ServiceOptions(Options):
    action: Annotated[
        Literal["install", "remove", "status"],
        Operand("install, remove or status", metavar="ACTION"),
    ]
    join_options: Annotated[
        tuple[str, ...],
        Operand(
            "for install: options of `join`; they follow `--`, as in -- --device cpu",
            metavar="JOIN_OPTION",
            nargs="*",
            default_help="those with which the node was last started",
        ),
    ] = ()
    role: Annotated[Role | None, _role_flag(BOOTSTRAP_PEER), _role_flag(RELAY)] = None
    run: Annotated[str | None, RUN] = None
    dir: Annotated[
        Path | None, replace(DIRECTORY, help="the directory of the node, bootstrap peer or relay")
    ] = None


def run(options: ServiceOptions) -> int:
    """Runs a node that has joined a run, a bootstrap peer or a relay in the background.

    It uses a systemd user unit on Linux and a launchd agent on macOS, and needs no root. `install`
    starts the node now, at each login and after a crash, until it leaves or its run is finished;
    with the option --follow, it takes the owner's next runs too. A bootstrap peer or a relay must
    have run once, and keeps the options of that start. Each user has one service of each kind,
    which `install` replaces. `remove` stops the service and removes its file; the node's files
    stay. `status` shows whether each service runs, and why not, and exits with 1 if one does not.

    Example: p2pdiloco service install
    """
    if options.action == "install":
        return _install(options)
    if options.dir or options.run or options.join_options:
        raise UserError("--dir, --run and the options of `join` are for `service install`")
    return _remove(options.role or NODE) if options.action == "remove" else _status(options.role)


def _install(options: ServiceOptions) -> int:
    """Installs and starts the service, in place of an earlier one of the same role."""
    chosen = options.dir or _default_directory(options.role, options.run)
    role, directory = _chosen_peer(options.role, chosen)
    words = _options(role, directory, options.join_options)
    ended = _why_ended(directory, words or ()) if role == NODE else None
    if ended:
        raise UserError(f"{_ENDS[ended]}, so the service would not start it; {_rejoin(directory)}")
    log_folder = data_directory().absolute() / "service" / ("" if role == NODE else role.name)
    job = Job(Path(sys.executable), log_folder, directory, words or (), role)
    manager = manager_of(role)
    was_in_use = is_in_use(directory)
    before = install(manager, job, kept_environment(os.environ))
    lines = ["The service is installed; `p2pdiloco service status` tells how it is doing."]
    if before and before.directory != directory:
        lines.append(f"It replaces the one for {before.directory}.")
    if was_in_use and not (before and before.directory == directory):
        lines.append(
            f"The {role.noun} already runs, such as in a terminal. The service takes over when "
            "you stop that one with Ctrl-C."
        )
    if words is None:
        lines.append(
            "The options of the last `join` are not known, so it has none; to give some: "
            "p2pdiloco service install -- --device cpu"
        )
    _show(lines, [*_rows(manager, job), ("starts", manager.starts())])
    return 0


def _remove(role: Role) -> int:
    """Stops and removes the service of one role, and mentions the services that remain."""
    job = remove(manager_of(role))
    others = [each for each in ROLES if os.path.lexists(manager_of(each).path)]
    if job:
        files = f"The {role.noun}'s files stay in {job.directory}."
        _show([f"The service is stopped and removed. {files}"])
    else:
        print(f"No {role.noun} has a service." if others else "No service is installed.")
    for other in others:
        command = f"p2pdiloco service remove{other.flag}"
        print(f"The {other.noun}'s service stays; to remove it: {command}")
    return 0


def _status(wanted: Role | None) -> int:
    """Prints the state of the services, and returns 1 if there is none or one is stopped."""
    roles = [wanted] if wanted else ROLES
    installed = [installed_job(manager_of(role)) for role in roles]
    jobs = [job for job in installed if job]
    if not jobs:
        role = roles[0]
        manager_of(role).require_usable()
        install = f"`p2pdiloco service install{role.flag}` starts the {role.noun} at login"
        print(f"No service is installed; {install}.")
        return 1
    are_running: list[bool] = []
    for job in jobs:
        if are_running:
            print()  # An empty line separates this service from the one before.
        are_running.append(_show_status(job))
    return 0 if all(are_running) else 1


def _show_status(job: Job) -> bool:
    """Prints the state of one service, and returns whether it is running."""
    manager = manager_of(job.role)
    manager.require_usable()
    is_running = manager.is_running()
    rows = [("last event", last_note(job.log_folder) or "none yet"), *_rows(manager, job)]
    subject = "The service" if job.role == NODE else f"The {job.role.noun}'s service"
    sentence = f"{subject} {'is running' if is_running else _why_stopped(job)}."
    _show([sentence], [*rows, ("starts", manager.starts())])
    return is_running


def manager_of(role: Role) -> ServiceManager:
    return Launchd(role) if sys.platform == "darwin" else Systemd(role)


def _chosen_peer(role: Role | None, chosen: Path) -> tuple[Role, Path]:
    """Returns the role and the resolved directory of the peer that the service is to run.

    If `role` is None, the files in the directory decide it. Raises UserError unless such a peer has
    run there before.
    """
    directory = Path(os.path.realpath(os.path.expanduser(chosen)))
    found = [each for each, mark in _MARKS.items() if os.path.exists(directory / mark)]
    role = role or next(iter(found), NODE)
    if role not in found or (role == NODE and RELAY in found):
        raise UserError(_start_once(role, directory))
    return role, directory


def _why_ended(directory: Path, options: Sequence[str]) -> str | None:
    follows = FOLLOW_FLAG in options
    return why_ended(newest_node(directory) if follows else directory, follows)


def _default_directory(role: Role | None, wanted: str | None) -> Path:
    if role != RELAY:
        return take_directory(wanted, Need.BOOTSTRAP_PEER if role == BOOTSTRAP_PEER else Need.NODE)
    if wanted is not None:
        raise UserError("--run chooses a node or a bootstrap peer; for a relay, give --dir")
    return relay_directory()


def _options(role: Role, directory: Path, words: Sequence[str]) -> tuple[str, ...] | None:
    """Returns the options with which the service starts its peer.

    `words` are the arguments after `--`. The result is None for a node that is given none, and
    whose last `join` has saved none.
    """
    if role == NODE:
        return _join_options(words) if words else remembered_options(directory)
    if words:
        raise UserError(
            f"a {role.noun} keeps the options of its last start; give them to "
            f"`p2pdiloco {role.command}` once, and then install the service"
        )
    if role == RELAY:
        return ()  # A relay remembers its options by itself.
    saved = remembered_options(directory)
    if saved:
        return saved
    raise UserError(_start_once(role, directory))


def _start_once(role: Role, directory: Path) -> str:
    """Returns the message that the peer must be started by hand once before it can be a service."""
    what, command = {
        NODE: ("no node has joined a run", "join INVITE"),
        BOOTSTRAP_PEER: ("no bootstrap peer has saved its options", "bootstrap FILE"),
        RELAY: ("no relay has run", "relay"),
    }[role]
    where = shlex.quote(str(directory))
    return f"{what} in {directory}; do that once: p2pdiloco {command} --dir {where}"


def _join_options(words: Sequence[str]) -> tuple[str, ...]:
    """Returns the `join` options in `words`. Raises UserError for any that a service cannot take.

    They are checked with the parser of `join`, which exits if it finds a mistake.
    """
    given = join.parse_options(words)
    if given.invite:
        raise UserError(
            "the service takes no invite, which is a secret; run `p2pdiloco join INVITE` once, "
            "and then `p2pdiloco service install`"
        )
    if given.dir or given.run:
        raise UserError(f"put {'--dir' if given.dir else '--run'} before the `--`")
    allowed = {flag_of(name) for name in given.remembered_fields()}
    for word in given.to_argv():
        flag, _, _ = word.partition("=")
        if flag not in allowed:
            raise UserError(
                f"{flag} is not for the service, because the node remembers it; give it to "
                "`p2pdiloco join` once, or a limit to `p2pdiloco limit`"
            )
    return tuple(given.to_saved())


def _why_stopped(job: Job) -> str:
    """Returns the end of a sentence that says why the service is not running, and what to do."""
    if not os.path.exists(job.python):
        return f"cannot start, because {job.python} is gone; install it again"
    ended = _why_ended(job.directory, job.options) if job.role == NODE else None
    if ended:
        return f"has stopped, because {_ENDS[ended]}; {_rejoin(job.directory)}"
    return f"is not running; `p2pdiloco service install{job.role.flag}` starts it again"


def _rejoin(directory: Path) -> str:
    return f"to take part again: p2pdiloco join --dir {shlex.quote(str(directory))}"


def _rows(manager: ServiceManager, job: Job) -> Iterator[tuple[str, str]]:
    yield "runs", shlex.join(["p2pdiloco", *job.peer_arguments])
    yield "file", str(manager.path)
    yield "log", str(job.log_folder / LOG_FILE)


def _show(sentences: Sequence[str], rows: Iterable[tuple[str, str]] = ()) -> None:
    table = [f"{name:<12}{text}" for name, text in rows]
    for line in (*sentences, *table):
        print(printable(line))
