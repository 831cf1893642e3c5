"""The life of the `p2pdiloco join` process, from checking its options to its exit.

    checks -> standby ----> node ----> exit, or delivery and then exit
                 ^           |  pause, or a new limit on threads or memory
                 +--- exec --+

In standby, the process serves the status page without torch for as long as the node is paused. A
running node returns to the standby by exec. It also does so, and tries again later, if it cannot
start after a pause because disk space or memory is short or a port is taken.

A node may finish while the owner's bootstrap peer is away, so that the owner lacks the final model.
The model is then *undelivered*. In the *delivery*, a new `join` process without a learner goes on
serving it, usually in the background, until the owner has it or `--serve-hours` have passed.

The directory passes from one process to the next in two ways:

- In a *handover*, a process starts its own successor, for the standby or the delivery. It passes on
  the directory's lock and the page's socket (`hand_over` or `detach`), and the successor picks them
  up with `take_over`. Despite its name, that function has no part in a takeover.
- In a *takeover*, the user runs `join` while a delivery is going on. The delivery runs only while
  it has a *lease*, a note in the directory, so the new `join` stops it by revoking that.

A *supervisor* is a program that has started this process with `--supervisor-fd`. The *service*,
which systemd or launchd starts at login, is one of them.
"""

import argparse
import asyncio
import gc
import glob
import logging
import os
import shlex
import socket
import time
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from copy import copy
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple, NoReturn

from p2pdiloco.errors import DirectoryInUseError, P2PDilocoError, UserError, install_command
from p2pdiloco.limits.decision import Situation
from p2pdiloco.limits.settings import Machine
from p2pdiloco.models.fit import Preferences
from p2pdiloco.protocol.names import checked_name
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import read_invite
from p2pdiloco_bootstrap.membership.relay_urls import require_valid_variable
from p2pdiloco_daemon.cli.options.limit_flags import given_limits
from p2pdiloco_daemon.cli.options.ports import announced_addresses, require_free
from p2pdiloco_daemon.cli.runs.local_runs import LocalPeer, LocalRun, Need, Purpose, take_directory
from p2pdiloco_daemon.cli.runs.node_place import place_for_member
from p2pdiloco_daemon.limits.backends import TORCH, require_backend
from p2pdiloco_daemon.limits.controller import Controller
from p2pdiloco_daemon.limits.files import ControlState, Record, load_kept, note_page, why_ended
from p2pdiloco_daemon.limits.options import NodeOptions
from p2pdiloco_daemon.limits.requests import after_request
from p2pdiloco_daemon.limits.sensors import this_machine
from p2pdiloco_daemon.node.admission import open_gate
from p2pdiloco_daemon.node.delivery_lease import (
    SERVE_HOURS,
    deadline_words,
    grant_lease,
    has_lease,
    revoke_lease,
)
from p2pdiloco_daemon.node.handover import InheritedFds, detach, hand_over, take_over
from p2pdiloco_daemon.node.new_key import discard_key, require_new_key_admitted
from p2pdiloco_daemon.node.standby import Next, Standby
from p2pdiloco_daemon.status.app import listen_for_page
from p2pdiloco_daemon.storage.directories import STATUS_PORT, is_owners, remember_last_node
from p2pdiloco_daemon.storage.files import lock_directory, logging_store_errors
from p2pdiloco_daemon.storage.join_options import option_words, remember_options, remembered_options
from p2pdiloco_daemon.storage.lock_probe import is_in_use, is_undelivered, page_port
from p2pdiloco_daemon.storage.node_directory import (
    IDENTITY_FILE,
    JOIN_FILE,
    NodeDirectory,
    joined_run,
    open_directory,
)
from p2pdiloco_daemon.storage.order_file import load_orders
from p2pdiloco_daemon.storage.own_paths import remember_paths
from p2pdiloco_daemon.storage.ownership import refuse_relay
from p2pdiloco_daemon.system.log import configure_logging
from p2pdiloco_daemon.system.log_file import log_file_path, open_log_file
from p2pdiloco_daemon.system.processes.command import EVENTS_FLAG, send_event
from p2pdiloco_daemon.system.processes.forkserver import Forkserver, running_forkserver
from p2pdiloco_daemon.system.terminal import ESSENTIAL, say

_ENDED = {"left": "this node has left its run", "finished": "this node's run is finished"}

logger = logging.getLogger(__name__)


def run_join(arguments: argparse.Namespace, recall: Callable[[argparse.Namespace], None]) -> int:
    """Runs `join`, and returns its exit code.

    `recall` adds the options of the last start to the arguments. If this `join` fails after it has
    stopped a process that served the final model, a warning says how to serve that model again.
    """
    taken_over: list[Path] = []
    try:
        return _join(arguments, recall, taken_over.append)
    except P2PDilocoError:
        for directory in filter(is_undelivered, taken_over):
            logger.warning(
                "this `join` has stopped the process that served the final model; to serve it "
                "again: p2pdiloco join --dir %s",
                shlex.quote(str(directory.absolute())),
            )
        raise


def _join(
    arguments: argparse.Namespace,
    recall: Callable[[argparse.Namespace], None],
    on_takeover: Callable[[Path], None],
) -> int:
    """Claims the node's directory or inherits it by a handover, then runs the standby and node."""
    machine = this_machine()
    options_before: Sequence[str] | None = None
    if arguments.handover_fd is not None:
        configure_logging()
        inherited, state = take_over(arguments.handover_fd)
        _keep_log(arguments)
        was_started_to_deliver = bool(arguments.serve_until)
        if was_started_to_deliver and not is_undelivered(arguments.dir):
            # The run has resumed, so there is no final model to deliver. Only the service goes back
            # to training, since a user would not expect that of a background process.
            if _is_service(arguments):
                arguments.serve_until = None
            else:
                logger.warning("nothing trains in the background; `p2pdiloco join` trains again")
                return 0
    else:
        claim = _claim(arguments, recall, machine, on_takeover)
        if claim is None:
            return 0
        arguments, options_before, inherited, state = claim
    with closing(inherited), _restoring_if_refused(arguments.dir, options_before):
        is_restart = arguments.handover_fd is not None
        # By default a node computes on most cores. With an attached script it needs one thread.
        uses_spare_cores = not arguments.attach
        control = Controller(
            arguments.dir, state, machine, spare=uses_spare_cores, is_restart=is_restart
        )
        # A node saves the paths of `--data` when it starts, but a paused one may exit before that.
        if arguments.data and control.status.pause:
            with logging_store_errors():
                remember_paths(RunFiles.in_directory(arguments.dir), arguments.data)
        replace_process = partial(hand_over, inherited, state, handover_options(arguments))
        step = _standby(arguments, inherited, control).wait()
        if step is Next.EXEC:
            replace_process()  # This never returns.
        elif step is Next.RUN:
            _run_node(arguments, inherited, control, replace_process)
    return 0  # The node has ended, or the standby has chosen `Next.EXIT`.


def _is_service(arguments: argparse.Namespace) -> bool:
    """Returns whether the service has started this node, which it does with `--unless-ended`."""
    return bool(arguments.unless_ended)


class _Claim(NamedTuple):
    """A locked directory, with the resolved arguments and the node's saved limits and state."""

    arguments: argparse.Namespace
    options_before: Sequence[str] | None
    """The options that the directory remembered before this start, or None if damaged."""
    inherited: InheritedFds
    """The lock and the page's socket. This process has opened them, and a successor inherits."""
    state: ControlState


def _claim(
    command_line: argparse.Namespace,
    recall: Callable[[argparse.Namespace], None],
    machine: Machine,
    on_takeover: Callable[[Path], None] = lambda _directory: None,
) -> _Claim | None:
    """Chooses and locks the node's directory. Returns None if the node is not to start.

    `command_line` holds the parsed arguments, and is not changed. `on_takeover` is called if the
    claim stops a process that serves the final model.
    """
    arguments = copy(command_line)
    _complete_and_check(arguments, recall)
    ended = why_ended(arguments.dir) if arguments.unless_ended else None
    if ended:
        print(f"{_ENDED[ended]}, so it is not started; `p2pdiloco join` starts it")
        return None
    options_before: Sequence[str] | None = None
    with suppress(UserError):  # Damaged options are replaced.
        options_before = remembered_options(arguments.dir) or ()
    try:
        inherited, state = _claim_directory(arguments, machine, on_takeover)
        return _Claim(arguments, options_before, inherited, state)
    except DirectoryInUseError:
        # Another `join` may have chosen the same directory at the same moment. If so, the invite
        # now leads to another directory, and that one is tried.
        if command_line.invite is None or _directory(command_line) == arguments.dir:
            raise
    return _claim(command_line, recall, machine, on_takeover)


@contextmanager
def _restoring_if_refused(directory: Path, options: Sequence[str] | None) -> Iterator[None]:
    """Restores the earlier remembered `options` if the block raises UserError.

    Otherwise an option that the run or the machine refuses would make the next start fail too.
    """
    try:
        yield
    except UserError:
        if options is not None:
            remember_options(directory, options)
        raise


def handover_options(arguments: argparse.Namespace) -> list[str]:
    """Returns the arguments of `join` for the successor in a handover.

    They leave out the invite, which has been used, and the limits and name, which the directory
    keeps.
    """
    named = {
        "dir": arguments.dir,
        "allow-code": arguments.allow_code,
        "supervisor-fd": arguments.supervisor_fd,
        "serve-until": arguments.serve_until,
    }
    words = [f"--{flag}={value}" for flag, value in named.items() if value is not None]
    words += [f"--data={path}" for path in arguments.data or ()]
    if arguments.events:
        words.append(EVENTS_FLAG)
    if arguments.verbose:
        words.append("--verbose")
    if arguments.unless_ended:
        words.append("--unless-ended")
    return [*words, *option_words(arguments)]


def _complete_and_check(
    arguments: argparse.Namespace, recall: Callable[[argparse.Namespace], None]
) -> None:
    """Completes `arguments` in place, and raises UserError for mistakes before anything is written.

    It adds the node's directory and the options of the last start, and makes data paths absolute.
    """
    require_valid_variable()  # This checks the environment variable P2PDILOCO_RELAYS.
    # A directory is a default one unless the user chose it, so that of `train`'s node counts too.
    is_node_of_train = bool(arguments.invite and arguments.dir and is_owners(arguments.dir))
    arguments.is_default_dir = arguments.dir is None or is_node_of_train
    arguments.dir = _directory(arguments)
    # A supervisor that names the directory (the service, a script or the demo) gives all options
    # each time, so none are recalled.
    has_all_options = arguments.supervisor_fd is not None and not arguments.is_default_dir
    if not has_all_options:
        recall(arguments)
    require_backend(arguments.rollout_backend)
    _require_compatible_devices(arguments)
    _preferences(arguments)  # This and `_base_folder` are called here only for their errors.
    if arguments.name:
        arguments.name = checked_name(arguments.name)
    arguments.data = [_data_path(name) for name in arguments.data or ()]
    if arguments.base is not None:
        _base_folder(arguments.base)
    if arguments.invite is None and not arguments.dir.is_dir():
        raise UserError(
            f"there is no node in {arguments.dir}; give its invite: p2pdiloco join INVITE --dir ..."
        )
    if arguments.new_key and not (arguments.dir / IDENTITY_FILE).exists():
        raise UserError(
            f"there is no node in {arguments.dir} whose key --new-key could replace; name the "
            "copied directory with --dir, or leave out --new-key"
        )
    refuse_relay(arguments.dir)  # A node cannot use the directory of `p2pdiloco relay`.
    if arguments.pacing_target is not None and is_undelivered(arguments.dir):
        _require_valid_pacing_target(arguments)


def _require_valid_pacing_target(arguments: argparse.Namespace) -> None:
    """Raises UserError if the directory's run would refuse `--pacing-target`.

    A node that trains checks this by itself. One that only serves the final model does not, but it
    remembers the option, and would fail with it if the run resumed.
    """
    node_dir = joined_run(arguments.dir)
    signed = node_dir.spec() if node_dir else None
    if signed is None:
        return
    options = NodeOptions(
        directory=arguments.dir,
        listen=arguments.listen,
        device=arguments.device,
        rollouts=arguments.rollouts,
        pacing_target_s=arguments.pacing_target,
    )
    options.require_suitable(signed.spec)


def _claim_directory(
    arguments: argparse.Namespace, machine: Machine, on_takeover: Callable[[Path], None]
) -> tuple[InheritedFds, ControlState]:
    """Locks the directory, stores the invite's run and the options in it, and opens the page.

    A background process that serves the final model from this directory is stopped first.
    """
    directory: Path = arguments.dir
    if has_lease(directory):
        if is_in_use(directory):
            _check_before_takeover(arguments, machine)
            print("taking over from the process that serves the final model", flush=True)
            on_takeover(directory)
        revoke_lease(directory)  # The serving process notices this, and exits.
    if arguments.new_key:
        # This only tests the lock, so that a running node is not reported as a taken port.
        lock_directory(directory).close()
    _require_ports(arguments)
    if arguments.is_default_dir:
        remember_last_node(directory)
    configure_logging()
    with ExitStack() as stack:
        lock = stack.enter_context(lock_directory(directory))
        node_dir = open_directory(directory, arguments.invite)
        orders = load_orders(directory, node_dir.run_id, node_dir.owner)
        if arguments.new_key:
            discard_key(directory, arguments.invite, orders)
        identity = Identity.load_or_create(node_dir.identity_path)
        # This saves the certificate that the invite grants, and refuses a node that is no member.
        open_gate(node_dir, identity, arguments.invite, orders)
        state = load_kept(directory)  # It has the node's saved settings and its traffic count.
        record = _record_at_join(state.record, arguments, machine)
        state.is_record_saved = record == state.record
        state.record = record
        remember_options(directory, option_words(arguments))
        inherited = InheritedFds(lock, _page_socket(arguments))
        stack.pop_all()
    note_page(directory, inherited.port)
    _keep_log(arguments)
    logger.info("the status page is at %s", inherited.page_url, extra=ESSENTIAL)
    send_event("note", f"the status page is at {inherited.page_url}")
    if log_file_path():
        logger.info("the full log is in %s", log_file_path(), extra=ESSENTIAL)
    return inherited, state


def _check_before_takeover(arguments: argparse.Namespace, machine: Machine) -> None:
    """Raises UserError now for anything that would refuse this `join` after the takeover.

    A mistake thus does not stop the process that serves the final model. Nothing is written, since
    that process still owns the directory.
    """
    directory: Path = arguments.dir
    invited_run_id = read_invite(arguments.invite).run_id if arguments.invite else None
    node_dir = joined_run(directory, invited_run_id)
    if node_dir is None:
        return
    _require_ports(arguments, _ports_of_running_node(node_dir))
    if arguments.new_key:
        orders = load_orders(directory, node_dir.run_id, node_dir.owner)
        require_new_key_admitted(directory, arguments.invite, orders)
    _record_at_join(load_kept(directory).record, arguments, machine)  # It refuses invalid limits.


def _ports_of_running_node(node_dir: NodeDirectory) -> set[int | None]:
    """Returns the ports of the node's status page and of its listener, which stopping it frees."""
    listen_port = node_dir.last_port()
    with suppress(UserError, ValueError):  # Damaged options name no port.
        for word in remembered_options(node_dir.directory) or ():
            if word.startswith("--listen="):
                listen_port = int(word.rpartition(":")[2]) or listen_port
    return {page_port(node_dir.directory), listen_port}


def _require_ports(arguments: argparse.Namespace, soon_free: Container[int | None] = ()) -> None:
    """Raises UserError unless the node can have the addresses that its options name.

    The ports in `soon_free` count as free, because the process that holds them is about to stop.
    """
    if _insists_on_port(arguments) and arguments.port not in soon_free:
        require_free("127.0.0.1", arguments.port, "--port")
    host, port = arguments.listen
    require_free(host, 0 if port in soon_free else port, "--listen")
    if announced_addresses(arguments.announce) and not port:
        raise UserError(
            "--announce names a port that leads to this node, so the node needs a fixed one; "
            "add --listen 0.0.0.0:PORT"
        )


def _keep_log(arguments: argparse.Namespace) -> None:
    """Opens the node's log file, unless a supervisor already keeps the node's output."""
    if arguments.supervisor_fd is None:
        open_log_file(arguments.dir)


def _insists_on_port(arguments: argparse.Namespace) -> bool:
    """Returns whether the user has asked for `--port`, so that no other port may be taken.

    The service passes the default port explicitly, which does not count as the user's wish.
    """
    is_on_command_line = "port" in arguments.typed  # That set has the options that were given.
    is_default_of_service = _is_service(arguments) and arguments.port == STATUS_PORT
    return is_on_command_line and not is_default_of_service


def _page_socket(arguments: argparse.Namespace) -> socket.socket:
    """Opens the status page's socket, on a free port if the default one is taken."""
    if _insists_on_port(arguments):
        return listen_for_page(arguments.port)
    with suppress(UserError):
        return listen_for_page(arguments.port)
    logger.warning("port %d is taken, so the status page gets a free one", arguments.port)
    return listen_for_page(0)


def _record_at_join(record: Record, arguments: argparse.Namespace, machine: Machine) -> Record:
    """Returns the node's saved settings with the limits and the name that the options give.

    The record forgets that the node had left or finished, and how much memory it was found to need.
    """
    situation = Situation(now=time.time())
    record = after_request(record, "limits", given_limits(arguments), situation, machine)
    name = record.name
    if arguments.name is not None:
        name = arguments.name or None  # An empty name clears the saved one.
    pause_state = replace(record.standing, needed_bytes=0)
    return replace(record, standing=pause_state, name=name, ended=None)


def _standby(
    arguments: argparse.Namespace, inherited: InheritedFds, control: Controller
) -> Standby:
    node_dir = open_directory(arguments.dir, None)
    return Standby(
        inherited=inherited,
        control=control,
        node_dir=node_dir,
        peer_id=Identity.load_or_create(node_dir.identity_path).peer_id,
        attaches=arguments.attach,
        supervisor_fd=arguments.supervisor_fd,
        serve_until=arguments.serve_until,
        is_unconfirmed=_is_unconfirmed(arguments.dir, control.state.record),
    )


def _is_unconfirmed(directory: Path, record: Record) -> bool:
    """Returns whether the node has finished with a model that may not be the final one."""
    if record.ended != "finished" and not is_undelivered(directory):
        return False
    # Imported late, because most paused nodes have not finished and should use little memory.
    from p2pdiloco_daemon.cli.runs.freshness import saved_progress

    peer = LocalPeer.read(directory)
    try:
        saved = saved_progress(peer, LocalRun((peer,)))
    except UserError as error:  # This error must not end a paused node.
        logger.warning("it is not known whether this node's model is the final one: %s", error)
        return True
    return saved.has_finished and not saved.is_final


def _run_node(
    arguments: argparse.Namespace,
    inherited: InheritedFds,
    control: Controller,
    replace_process: Callable[[], NoReturn],
) -> None:
    """Runs the node, or only serves its final model if the owner still lacks that.

    - With `--stay` or `--attach`, the whole node runs and stays after the run's end.
    - Otherwise, if the final model is undelivered already, this process is the delivery.
    - Otherwise the node trains, and starts a delivery if it finishes with an undelivered model.

    `replace_process` replaces this process, which is how the node returns to the standby.
    """
    from p2pdiloco_daemon.node.app import run_node
    from p2pdiloco_daemon.node.delivery import run_delivery

    stays_after_end = arguments.stay or arguments.attach
    delivers = is_undelivered(arguments.dir) and not stays_after_end
    run = partial(run_delivery, until=arguments.serve_until) if delivers else run_node
    gc.freeze()  # A collection that walks torch's objects would stop the loop for half a second.
    # `replace_process` is called inside this block, because closing the runner first would wait for
    # downloads in threads.
    with closing(asyncio.Runner()) as runner, _standby_after_obstacle(control, replace_process):
        with nullcontext() if arguments.attach or delivers else running_forkserver() as forkserver:
            devices = ("cpu",) if delivers else _devices(arguments)  # Probing a GPU takes memory.
            options = _options(arguments, forkserver, devices)
            comes_back = runner.run(run(options, inherited, control))
        if comes_back:  # The node is to pause or restart, or the run has resumed during a delivery.
            replace_process()
        if delivers and is_undelivered(arguments.dir):
            logger.info(
                "this node has stopped serving the final model, which its owner may still lack; to "
                "serve it again: p2pdiloco join --dir %s",
                shlex.quote(str(arguments.dir.absolute())),
                extra=ESSENTIAL,
            )
        may_start_delivery = not (delivers or stays_after_end)
        has_finished = control.state.record.ended == "finished"
        if may_start_delivery and has_finished and is_undelivered(arguments.dir):
            _start_delivery(arguments, inherited, control.state)


@contextmanager
def _standby_after_obstacle(
    control: Controller, replace_process: Callable[[], NoReturn]
) -> Iterator[None]:
    """Returns to the standby if the block fails while the node enters or leaves a pause.

    `Controller.retries_after` tests both that condition and whether the error is an obstacle that
    may pass, such as a full disk.
    """
    try:
        yield
    except (P2PDilocoError, OSError, ExceptionGroup) as error:
        if control.retries_after(error):
            replace_process()
        raise


def _start_delivery(
    arguments: argparse.Namespace, inherited: InheritedFds, state: ControlState
) -> None:
    """Hands over to a process that serves the final model for up to `--serve-hours`.

    Normally a detached process serves the model, so that this one can exit. A service's children
    end with the service, so there this process replaces itself instead. Under any other supervisor,
    or as process 1 of a container, the node just exits.
    """
    hours = SERVE_HOURS if arguments.serve_hours is None else arguments.serve_hours
    may_detach = arguments.supervisor_fd is None and os.getpid() != 1
    if not hours or not (may_detach or _is_service(arguments)):
        return
    directory = arguments.dir.absolute()
    arguments.serve_until = time.time() + 3600 * hours
    try:
        grant_lease(directory)
        if _is_service(arguments):
            hand_over(inherited, state, handover_options(arguments))  # This exec never returns.
        pid = detach(inherited, state, handover_options(arguments))
    except OSError as error:
        logger.warning("the final model cannot be served in the background: %s", error)
        return
    note_page(directory, inherited.port, pid)
    with suppress(OSError):  # The terminal may be gone.
        print(
            f"process {pid} serves this model in the background, without learner or GPU, "
            "until the run's owner has the final model, or "
            f"for {hours:g} h ({deadline_words(arguments.serve_until)}); "
            f"to stop it: p2pdiloco leave --dir {shlex.quote(str(directory))}",
            flush=True,
        )


def _options(
    arguments: argparse.Namespace, forkserver: Forkserver | None, devices: Sequence[str]
) -> NodeOptions:
    """Converts the command line into the node's options. The first of `devices` is the main one."""
    from p2pdiloco_daemon.learner.device import idle_gpus

    device, *more_devices = devices
    is_chosen = arguments.device != "auto" or arguments.devices or arguments.attach
    return NodeOptions(
        directory=arguments.dir,
        via=tuple(arguments.via),
        listen=arguments.listen,
        announced=announced_addresses(arguments.announce),
        upnp=not arguments.no_upnp,
        tunnel=arguments.tunnel,
        device=device,
        more_devices=tuple(more_devices),
        idle_gpus=idle_gpus() if device == "cpu" and not is_chosen else (),
        is_sharded=arguments.shard,
        attaches=arguments.attach,
        rollouts=arguments.rollouts,
        rollout_backend=arguments.rollout_backend,
        supervisor_fd=arguments.supervisor_fd,
        forkserver=forkserver,
        preferences=_preferences(arguments),
        data=tuple(arguments.data or ()),
        base=None if arguments.base is None else _base_folder(arguments.base),
        allowed_code=arguments.allow_code,
        pacing_target_s=arguments.pacing_target,
        stays=arguments.stay,
        wants_credit=arguments.credit,
        say=say,
    )


def _require_compatible_devices(arguments: argparse.Namespace) -> None:
    """Raises UserError if `--devices` or `--shard` contradicts another option."""
    if arguments.devices is None:
        if arguments.shard:
            raise UserError("--shard needs two devices or more, such as --devices cuda:0,cuda:1")
    elif arguments.device != "auto":
        raise UserError("--device and --devices both say where to train; leave out one of them")
    elif arguments.attach:
        raise UserError(
            "with --attach the script chooses its devices; leave out --devices, and start the "
            "script with torchrun"
        )
    elif arguments.shard and arguments.precision == "4bit":
        raise UserError("--shard cannot split a base in --precision 4bit; leave out one of them")


def _devices(arguments: argparse.Namespace) -> tuple[str, ...]:
    """Chooses the devices. Call this after the forkserver is forked, since CUDA breaks a fork."""
    from p2pdiloco_daemon.learner.device import choose_device, choose_devices, count_gpus

    if arguments.devices is None:
        return (choose_device(arguments.device),)
    devices = choose_devices(arguments.devices, count_gpus())
    if arguments.shard and len(devices) == 1:
        raise UserError(f"--shard needs two devices or more, but --devices gives only {devices[0]}")
    return devices


def _preferences(arguments: argparse.Namespace) -> Preferences:
    """Returns the user's choices on memory and speed. Raises UserError if 4-bit is unavailable."""
    has_package = find_spec("bitsandbytes") is not None
    if arguments.precision == "4bit" and not has_package:
        raise UserError(
            "--precision 4bit needs bitsandbytes, which is not installed: "
            f"{install_command('bitsandbytes')}"
        )
    return Preferences(
        precision=None if arguments.precision == "auto" else arguments.precision,
        micro_batch_size=arguments.micro_batch,
        gradient_checkpointing={"on": True, "off": False}.get(arguments.gradient_checkpointing),
        compiles=arguments.compile,
        may_quantize=has_package and not arguments.shard and arguments.rollout_backend == TORCH,
    )


def _data_path(name: str) -> str:
    """Makes a path or glob pattern absolute, because a later `join` may start in another folder."""
    path = os.path.expanduser(name)
    if os.path.exists(path):
        return str(Path(path).absolute())
    if any(glob.iglob(path, recursive=True)):
        return os.path.join(glob.escape(os.getcwd()), path)
    raise UserError(f"--data {name}: there is no such file or folder")


def _base_folder(name: str) -> Path:
    path = os.path.expanduser(name)
    if not os.path.isdir(path):
        raise UserError(f"--base {name}: there is no such folder; name one with the model's files")
    return Path(path).absolute()


def _directory(arguments: argparse.Namespace) -> Path:
    """Returns the node's directory: that of `--dir`, or else one chosen by the invite or `--run`.

    Raises UserError if the invite has expired and the directory has not joined the run yet.
    """
    chosen: Path | None = arguments.dir
    if arguments.invite is None:
        return chosen or take_directory(arguments.wanted_run, Need.NODE, Purpose.START)
    if arguments.wanted_run is not None:
        raise UserError("INVITE and --run both name a run; leave out one of them")
    parsed = read_invite(arguments.invite)
    directory = chosen or place_for_member(parsed)
    if not os.path.exists(directory / JOIN_FILE):
        parsed.require_unexpired(time.time())
    return directory
