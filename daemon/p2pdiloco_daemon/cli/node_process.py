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
  up with `receive_handover`.
- In a *takeover*, the user runs `join` while a delivery is going on, and the new `join` stops the
  delivery. `node_claim.py` does that, along with the checks.

A *supervisor* is a program that has started this process with `--supervisor-fd`. The *service*,
which systemd or launchd starts at login, is one of them.
"""

import argparse
import asyncio
import gc
import logging
import os
import shlex
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import NoReturn

from p2pdiloco.errors import P2PDilocoError, UserError
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.cli.node_claim import claim_node, is_service, keep_log
from p2pdiloco_daemon.cli.options.node_options import chosen_devices, node_options
from p2pdiloco_daemon.cli.runs.local_runs import LocalPeer, LocalRun
from p2pdiloco_daemon.limits.controller import Controller
from p2pdiloco_daemon.limits.files import ControlState, Record, note_page
from p2pdiloco_daemon.limits.sensors import this_machine
from p2pdiloco_daemon.node.delivery_lease import SERVE_HOURS, deadline_words, grant_lease
from p2pdiloco_daemon.node.handover import InheritedFds, detach, hand_over, receive_handover
from p2pdiloco_daemon.node.standby import Next, Standby
from p2pdiloco_daemon.storage.files import logging_store_errors
from p2pdiloco_daemon.storage.join_options import option_words, remember_options
from p2pdiloco_daemon.storage.lock_probe import is_undelivered
from p2pdiloco_daemon.storage.node_directory import open_directory
from p2pdiloco_daemon.storage.own_paths import remember_paths
from p2pdiloco_daemon.system.log import configure_logging
from p2pdiloco_daemon.system.processes.command import EVENTS_FLAG
from p2pdiloco_daemon.system.processes.forkserver import running_forkserver
from p2pdiloco_daemon.system.terminal import ESSENTIAL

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
        inherited, state = receive_handover(arguments.handover_fd)
        keep_log(arguments)
        was_started_to_deliver = bool(arguments.serve_until)
        if was_started_to_deliver and not is_undelivered(arguments.dir):
            # The run has resumed, so there is no final model to deliver. Only the service goes back
            # to training, since a user would not expect that of a background process.
            if is_service(arguments):
                arguments.serve_until = None
            else:
                logger.warning("nothing trains in the background; `p2pdiloco join` trains again")
                return 0
    else:
        claim = claim_node(arguments, recall, machine, on_takeover)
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
            # A delivery does not probe the GPU, which would take memory.
            devices = ("cpu",) if delivers else chosen_devices(arguments)
            options = node_options(arguments, forkserver, devices)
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
    if not hours or not (may_detach or is_service(arguments)):
        return
    directory = arguments.dir.absolute()
    arguments.serve_until = time.time() + 3600 * hours
    try:
        grant_lease(directory)
        if is_service(arguments):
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
