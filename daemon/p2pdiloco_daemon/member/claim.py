"""Claims a directory for a `join` that the user, or a supervisor, has started.

The claim chooses the directory, checks the options, takes the lock and opens the status page's
socket. Mistakes are refused before anything is written. A process that was started by a handover
needs no claim, because it inherits the lock and the socket; see `process.py`.

The user may run `join` while another process serves the final model from the same directory. The
new `join` then takes over: it revokes that process's lease (`delivery_lease.py`), which stops it.
"""

import logging
import os
import shlex
import socket
import time
from collections.abc import Callable, Container, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple, Self

from p2pdiloco.errors import DirectoryInUseError, P2PDilocoError, PeerError, UserError
from p2pdiloco.limits.settings import Machine
from p2pdiloco.protocol.names import checked_name
from p2pdiloco.protocol.signed.orders import OrderLog
from p2pdiloco_bootstrap.membership.certificate import unpack_certificate
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import Invite, read_invite
from p2pdiloco_bootstrap.membership.relay_urls import require_valid_variable
from p2pdiloco_daemon.limits.record import (
    NEW_RECORD,
    ControlState,
    Record,
    load_kept,
    record_at_start,
    why_ended,
)
from p2pdiloco_daemon.member.delivery_lease import has_lease, revoke_lease
from p2pdiloco_daemon.member.handover import InheritedFds
from p2pdiloco_daemon.member.into_ollama import is_in_ollama
from p2pdiloco_daemon.member.option_checks import (
    base_folder,
    data_path,
    require_compatible_devices,
    require_precision,
    require_valid_pacing_target,
)
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.network.ports import announced_addresses, collides_with_loopback, require_free
from p2pdiloco_daemon.status.app import listen_for_page
from p2pdiloco_daemon.storage.admission import open_gate
from p2pdiloco_daemon.storage.directories import (
    last_node,
    node_directories,
    remember_last_node,
    used_node_directories,
)
from p2pdiloco_daemon.storage.files import disk_access, lock_directory
from p2pdiloco_daemon.storage.followed_runs import newest_node
from p2pdiloco_daemon.storage.join_options import remember_options, remembered_options
from p2pdiloco_daemon.storage.layout import (
    CERTIFICATE_FILE,
    INNER_CHECKPOINT_FILE,
    NODE_FILE,
    is_in_use,
    is_undelivered,
)
from p2pdiloco_daemon.storage.local_runs import LocalPeer, Need, Purpose, take_directory
from p2pdiloco_daemon.storage.node_directory import (
    IDENTITY_FILE,
    JOIN_FILE,
    NodeDirectory,
    joined_run,
    open_directory,
)
from p2pdiloco_daemon.storage.order_file import load_revocations
from p2pdiloco_daemon.storage.ownership import refuse_relay
from p2pdiloco_daemon.storage.page_file import note_page, noted_page
from p2pdiloco_daemon.system.log import configure_logging
from p2pdiloco_daemon.system.log_file import log_file_path, open_log_file
from p2pdiloco_daemon.system.terminal import ESSENTIAL
from p2pdiloco_daemon.training.rollout_backends import require_backend

_ENDED = {"left": "this node has left its run", "finished": "this node's run is finished"}
_FILES_OF_A_KEY = (NODE_FILE, INNER_CHECKPOINT_FILE, IDENTITY_FILE)
"""The files that are removed with the key. The ledger and the learner's place in the data belong to
the machine that keeps the old key."""


logger = logging.getLogger(__name__)


class Claim(NamedTuple):
    """A locked directory, with the resolved options and the node's saved limits and state."""

    options: JoinOptions
    options_before: Sequence[str] | None
    """The options that the directory remembered before this start, or None if damaged."""
    fds: InheritedFds
    """The lock and the page's socket, which a successor of this process inherits."""
    state: ControlState


class TakeoverWarning:
    """Says how to serve the final model again, if the block stops its delivery and then fails."""

    def __init__(self) -> None:
        self._directories: list[Path] = []

    def record(self, directory: Path) -> None:
        """Notes that the claim has stopped the delivery in this directory."""
        self._directories.append(directory)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if not isinstance(error, P2PDilocoError):
            return
        for directory in filter(is_undelivered, self._directories):
            logger.warning(
                "this `join` has stopped the process that served the final model; to serve it "
                "again: p2pdiloco join --dir %s",
                shlex.quote(str(directory.absolute())),
            )


def claim_node(
    command_line: JoinOptions,
    machine: Machine,
    on_takeover: Callable[[Path], None] = lambda _directory: None,
) -> Claim | None:
    """Chooses and locks the node's directory. Returns None if the node is not to start.

    `on_takeover` is called if the claim stops a process that serves the final model.
    """
    require_valid_variable()  # This checks the environment variable P2PDILOCO_RELAYS.
    is_default_dir = command_line.dir is None
    options = replace(command_line, dir=_directory(command_line))
    if options.follow and (newest := newest_node(options.directory)) != options.directory:
        print(f"this node has moved on to the owner's run in {newest}", flush=True)
        return claim_node(_moved_on(options, newest), machine, on_takeover)
    # A supervisor that names the directory (the service, a script or the demo) gives all options
    # each time, so none are recalled.
    if options.supervisor_fd is None or is_default_dir:
        options = options.recalled()
    options = _checked(options)
    ended = why_ended(options.directory, options.follow) if options.unless_ended else None
    if ended:
        print(f"{_ENDED[ended]}, so it is not started; `p2pdiloco join` starts it")
        return None
    if not (options.invite or options.follow) and LocalPeer.read(options.directory).is_removed:
        raise UserError(
            "this run was removed; `p2pdiloco join --follow` takes its owner's next run, and "
            "`p2pdiloco join INVITE` joins it again"
        )
    options_before: Sequence[str] | None = None
    with suppress(UserError):  # Damaged options are replaced.
        options_before = remembered_options(options.directory) or ()
    try:
        fds, state = _claim_directory(options, machine, on_takeover, is_default_dir)
        return Claim(options, options_before, fds, state)
    except DirectoryInUseError:
        # Another `join` may have chosen the same directory at the same moment. If so, the invite
        # now leads to another directory, and that one is tried.
        if command_line.invite is None or _directory(command_line) == options.directory:
            raise
    return claim_node(command_line, machine, on_takeover)


def place_for_member(invite: Invite) -> Path:
    """Returns the directory in which `join INVITE` runs its node.

    The first choice is the node that already has this invite. A new invite usually replaces an
    earlier one, so the next choice is a stopped or finished node, and the last is a new directory.
    """
    for path in used_node_directories(invite.membership_id):
        if _invite_in(path) == invite.grant.invite:
            return path
    candidates = node_directories(invite.membership_id)
    return next(path for path in candidates if is_undelivered(path) or not is_in_use(path))


def keep_log(options: JoinOptions) -> None:
    """Opens the node's log file, unless a supervisor already keeps the node's output."""
    if options.supervisor_fd is None:
        open_log_file(options.directory)


def discard_key(directory: Path, invite_text: str | None, orders: OrderLog) -> None:
    """Removes the key from a locked directory, for `--new-key`. This blocks.

    A copied node thus gets a key of its own, and keeps its model, files, name and limits.

    Raises UserError, and removes nothing, if the run would not admit a new key.
    """
    _require_new_key_admitted(invite_text, orders)
    for name in _FILES_OF_A_KEY:
        with disk_access(directory / name):
            (directory / name).unlink(missing_ok=True)


def _moved_on(options: JoinOptions, directory: Path) -> JoinOptions:
    """Returns the command line for the newest run, without what it gives for an older one."""
    moved = options.for_next_run(directory)
    return replace(moved, name=options.name, limits=options.limits, forget=options.forget)


def _require_followable(options: JoinOptions) -> None:
    if options.stay or options.attach:
        flag = "--stay" if options.stay else "--attach"
        raise UserError(f"--follow moves on to the next run, which {flag} does not; leave one out")
    source = read_invite(options.invite) if options.invite else joined_run(options.directory)
    if source and source.rendezvous is None:
        raise UserError(
            "--follow needs an invite that was made for you by name, with this release of "
            "p2pdiloco; ask the run's owner for one: p2pdiloco invite --name NAME"
        )


def _checked(options: JoinOptions) -> JoinOptions:
    """Returns the options with a tidy name and absolute data paths. Raises UserError."""
    require_backend(options.rollout_backend)
    require_compatible_devices(options)
    require_precision(options)
    name = checked_name(options.name) if options.name else options.name
    data = tuple(map(data_path, options.data))
    if options.base is not None:
        base_folder(options.base)  # This is called only for its error.
    if options.invite is None and not options.directory.is_dir():
        raise UserError(
            f"there is no node in {options.directory}; give its invite: "
            "p2pdiloco join INVITE --dir ..."
        )
    if options.new_key and not (options.directory / IDENTITY_FILE).exists():
        raise UserError(
            f"there is no node in {options.directory} whose key --new-key could replace; name the "
            "copied directory with --dir, or leave out --new-key"
        )
    refuse_relay(options.directory)  # A node cannot use the directory of `p2pdiloco relay`.
    if options.follow:
        _require_followable(options)
    if options.pacing_target is not None and is_undelivered(options.directory):
        require_valid_pacing_target(options)
    return replace(options, name=name, data=data)


def _directory(options: JoinOptions) -> Path:
    """Returns the node's directory: that of `--dir`, or else one chosen by the invite or `--run`.

    Raises UserError if the invite has expired and the directory has not joined the run yet.
    """
    if options.invite is None:
        return options.dir or take_directory(options.run, Need.NODE, Purpose.START)
    if options.run is not None:
        raise UserError("INVITE and --run both name a run; leave out one of them")
    parsed = read_invite(options.invite)
    directory = options.dir or place_for_member(parsed)
    if not os.path.exists(directory / JOIN_FILE):
        parsed.require_unexpired(time.time())
    return directory


def _invite_in(directory: Path) -> str | None:
    """Returns the key of the invite with which the directory's node has joined, or None."""
    with suppress(OSError, PeerError):  # Opening the directory reports or repairs any damage.
        return unpack_certificate((directory / CERTIFICATE_FILE).read_bytes()).invite
    return None


def _claim_directory(
    options: JoinOptions,
    machine: Machine,
    on_takeover: Callable[[Path], None],
    is_default_dir: bool,
) -> tuple[InheritedFds, ControlState]:
    """Locks the directory, stores the invite's run and the options in it, and opens the page.

    A background process that serves the final model from this directory is stopped first.
    """
    directory = options.directory
    if has_lease(directory):
        if is_in_use(directory):
            _check_before_takeover(options, machine)
            print("taking over from the process that serves the final model", flush=True)
            on_takeover(directory)
        revoke_lease(directory)  # The serving process notices this, and exits.
    if options.new_key:
        # This only tests the lock, so that a running node is not reported as a taken port.
        lock_directory(directory).close()
    _require_ports(options)
    machine_state = None
    if is_default_dir:
        machine_state = _state_of_last_node(directory)
        remember_last_node(directory)
    configure_logging()
    with ExitStack() as stack:
        lock = stack.enter_context(lock_directory(directory))
        node_dir = open_directory(directory, options.invite)
        orders = load_revocations(directory, node_dir.membership_id, node_dir.owner)
        if options.new_key:
            discard_key(directory, options.invite, orders)
        identity = Identity.load_or_create(node_dir.identity_path)
        # This saves the certificate that the invite grants, and refuses a node that is no member.
        open_gate(node_dir, identity, options.invite, orders)
        # This has the node's saved settings and its traffic count.
        state = machine_state or load_kept(directory)
        record = _record_at_join(state.record, options, machine)
        if options.follow and _is_done(options, state.record):
            record = replace(record, ended="finished")  # The node waits for the next run at once.
        state.is_record_saved &= record == state.record
        state.record = record
        remember_options(directory, options.to_saved())
        listener = _page_socket(options)
        stack.pop_all()
    page = note_page(directory, listener.getsockname()[1])
    keep_log(options)
    # A supervisor keeps this output in a log, which must not hold the token.
    url = page.url_with_token if options.supervisor_fd is None else page.url
    logger.info("the status page is at %s", url, extra=ESSENTIAL)
    if log_file_path():
        logger.info("the full log is in %s", log_file_path(), extra=ESSENTIAL)
    return InheritedFds(lock, listener, page), state


def _state_of_last_node(directory: Path) -> ControlState | None:
    """Returns the limits and the traffic count with which a new node begins: the machine's."""
    with suppress(UserError):  # There is no earlier node, or it is damaged.
        if not (directory / JOIN_FILE).exists():
            last = load_kept(last_node())
            limits = last.record.limits
            if named := [f"{name} {text}" for name, text in limits.texts().items() if text]:
                print(f"limits, as in your last run: {', '.join(named)}", flush=True)
            record = replace(NEW_RECORD, limits=limits)
            return ControlState(record, last.usage, is_record_saved=False, is_usage_saved=False)
    return None


def _is_done(options: JoinOptions, record: Record) -> bool:
    """Returns whether the run is removed, or finished with nothing owed to the owner or Ollama."""
    if LocalPeer.read(options.directory).is_removed:
        return True
    awaits_ollama = options.ollama and not is_in_ollama(options.directory)
    return record.ended == "finished" and not (is_undelivered(options.directory) or awaits_ollama)


def _check_before_takeover(options: JoinOptions, machine: Machine) -> None:
    """Raises UserError now for anything that would refuse this `join` after the takeover.

    A mistake thus does not stop the process that serves the final model. Nothing is written, since
    that process still owns the directory.
    """
    directory = options.directory
    membership_id = read_invite(options.invite).membership_id if options.invite else None
    node_dir = joined_run(directory, membership_id)
    if node_dir is None:
        return
    _require_ports(options, _ports_of_running_node(node_dir))
    if options.new_key:
        orders = load_revocations(directory, node_dir.membership_id, node_dir.owner)
        _require_new_key_admitted(options.invite, orders)
    _record_at_join(load_kept(directory).record, options, machine)  # It refuses invalid limits.


def _ports_of_running_node(node_dir: NodeDirectory) -> set[int | None]:
    """Returns the ports of the node's status page and of its listener, which stopping it frees."""
    listen_port = node_dir.last_port()
    with suppress(UserError):  # Damaged options name no port.
        saved, _ = JoinOptions.from_saved(remembered_options(node_dir.directory) or ())
        listen_port = saved.listen[1] or listen_port
    page = noted_page(node_dir.directory)
    return {page.port if page else None, listen_port}


def _require_ports(options: JoinOptions, soon_free: Container[int | None] = ()) -> None:
    """Raises UserError unless the node can have the addresses that its options name.

    The ports in `soon_free` count as free, because the process that holds them is about to stop.
    """
    needs_page_port = _insists_on_port(options) and options.port not in soon_free
    if needs_page_port:
        require_free("127.0.0.1", options.port, "--port")
    host, port = options.listen
    require_free(host, 0 if port in soon_free else port, "--listen")
    if needs_page_port and port == options.port != 0 and collides_with_loopback(host, port):
        raise UserError(
            f"--listen and --port both name port {port}; --listen is for the other nodes, and "
            "--port for this node's status page, so change one of them"
        )
    if announced_addresses(options.announce) and not port:
        raise UserError(
            "--announce names a port that leads to this node, so the node needs a fixed one; "
            "add --listen 0.0.0.0:PORT"
        )


def _insists_on_port(options: JoinOptions) -> bool:
    """Returns whether the user has asked for `--port`, so that no other port may be taken.

    The service passes the default port explicitly, which does not count as the user's wish.
    """
    is_default_of_service = options.is_service and options.port == JoinOptions.port
    return "port" in options.given and not is_default_of_service


def _page_socket(options: JoinOptions) -> socket.socket:
    """Opens the status page's socket, on a free port if the default one is taken."""
    if _insists_on_port(options):
        return listen_for_page(options.port)
    with suppress(UserError):
        return listen_for_page(options.port)
    logger.warning("port %d is taken, so the status page gets a free one", options.port)
    return listen_for_page(0)


def _record_at_join(record: Record, options: JoinOptions, machine: Machine) -> Record:
    """Returns the node's saved settings with the limits and the name that the options give."""
    name = record.name if options.name is None else options.name
    if name is None and options.invite:
        name = read_invite(options.invite).invitee
    return replace(record_at_start(record, options.limits, machine), name=name)


def _require_new_key_admitted(invite_text: str | None, orders: OrderLog) -> None:
    """Raises UserError if the run would not admit a new key."""
    if not invite_text:
        raise UserError(
            "--new-key needs an invite, because a new key is a new member; add the one with "
            "which you joined, or ask the run's owner for a new one"
        )
    invite = read_invite(invite_text)
    invite.require_unexpired(time.time())
    if orders.revocation_of(Identity.generate().peer_id, invite.grant.invite):
        raise UserError("the owner has revoked this invite; ask for a new one")
