"""The life of the `p2pdiloco join` process, from checking its options to its exit.

    claim --> STANDBY --> TRAINING --> EXIT, or DELIVERY and then EXIT
                 ^           |  pause, or a new limit on threads or memory
                 +--- exec --+

In standby, the process serves the status page without torch for as long as the node is paused. A
running node returns to the standby by exec. It also does so, and tries again later, if it cannot
start after a pause because disk space or memory is short or a port is taken.

A node may finish while the owner's bootstrap peer is away, so that the owner lacks the final model.
A new `join` process without a learner then delivers it: it serves the model, usually in the
background, until the owner has it or `--serve-hours` have passed.

A `join` gets its directory in one of two ways:

- If the user or a supervisor has started it, it claims the directory (`claim.py`). That stops a
  delivery that is going on there.
- If another `join` has started it, for the standby or the delivery, it inherits the directory's
  lock and the page's socket (`handover.py`).
"""

import asyncio
import gc
import logging
import os
import shlex
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext, suppress
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import NoReturn

from p2pdiloco.errors import P2PDilocoError, UserError
from p2pdiloco.limits.settings import Machine
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.limits.controller import Controller
from p2pdiloco_daemon.limits.files import ControlState, Record, note_page
from p2pdiloco_daemon.member.claim import Claim, claim_node, keep_log
from p2pdiloco_daemon.member.delivery_lease import SERVE_HOURS, deadline_words, grant_lease
from p2pdiloco_daemon.member.handover import InheritedFds, detach, hand_over, receive_handover
from p2pdiloco_daemon.member.option_checks import chosen_devices, node_options
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.member.standby import Next, Standby
from p2pdiloco_daemon.storage.files import logging_store_errors
from p2pdiloco_daemon.storage.join_options import remember_options
from p2pdiloco_daemon.storage.lock_probe import is_undelivered
from p2pdiloco_daemon.storage.node_directory import open_directory
from p2pdiloco_daemon.storage.own_paths import remember_paths
from p2pdiloco_daemon.system.log import configure_logging
from p2pdiloco_daemon.system.processes.forkserver import running_forkserver
from p2pdiloco_daemon.system.sensors import this_machine
from p2pdiloco_daemon.system.terminal import ESSENTIAL
from p2pdiloco_daemon.training.node_options import RefusedOptionError

logger = logging.getLogger(__name__)


class Stage(Enum):
    """What a `join` does. Only a new process image can follow TRAINING or DELIVERY."""

    STANDBY = auto()
    TRAINING = auto()
    DELIVERY = auto()
    EXIT = auto()


def run_join(options: JoinOptions) -> int:
    """Runs `join`, and returns its exit code.

    If this `join` fails after it has stopped a process that served the final model, a warning says
    how to serve that model again.
    """
    taken_over: list[Path] = []
    try:
        _join(options, taken_over.append)
    except P2PDilocoError:
        for directory in filter(is_undelivered, taken_over):
            logger.warning(
                "this `join` has stopped the process that served the final model; to serve it "
                "again: p2pdiloco join --dir %s",
                shlex.quote(str(directory.absolute())),
            )
        raise
    return 0


def _join(options: JoinOptions, on_takeover: Callable[[Path], None]) -> None:
    """Claims or inherits the node's directory, and runs the stages in it."""
    machine = this_machine()
    if options.handover_fd is None:
        claim = claim_node(options, machine, on_takeover)
    else:
        claim = _inherit_claim(options, options.handover_fd)
    if claim is None:
        return
    directory = claim.options.directory
    with closing(claim.inherited), _restoring_if_refused(directory, claim.options_before):
        _run_stages(claim, machine)


def _inherit_claim(options: JoinOptions, handover_fd: int) -> Claim | None:
    """Receives the directory from the previous process. Returns None if nothing is left to do."""
    configure_logging()
    inherited, state = receive_handover(handover_fd)
    keep_log(options)
    was_started_to_deliver = bool(options.serve_until)
    if was_started_to_deliver and not is_undelivered(options.directory):
        # The run has resumed, so there is no final model to deliver. Only the service goes back to
        # training, since a user would not expect that of a background process.
        if not options.is_service:
            logger.warning("nothing trains in the background; `p2pdiloco join` trains again")
            return None
        options = replace(options, serve_until=None)
    return Claim(options, options_before=None, inherited=inherited, state=state)


def _run_stages(claim: Claim, machine: Machine) -> None:
    """Waits in standby for as long as the node is paused, and then runs the stage that follows."""
    options = claim.options
    control = Controller(
        options.directory,
        claim.state,
        machine,
        spare=not options.attach,  # With an attached script, a node needs only one thread.
        is_restart=options.handover_fd is not None,
    )
    # A node saves the paths of `--data` when it starts, but a paused one may exit before that.
    if options.data and control.status.pause:
        with logging_store_errors():
            remember_paths(RunFiles.in_directory(options.directory), options.data)
    arguments = options.for_successor().to_argv()
    exec_standby = partial(hand_over, claim.inherited, claim.state, arguments)
    outcome = _standby(options, claim.inherited, control).wait()
    stage = _after_standby(outcome, options)
    if stage is Stage.STANDBY:
        exec_standby()
    elif stage is not Stage.EXIT:
        _run_node(stage, options, claim.inherited, control, exec_standby)


def _after_standby(outcome: Next, options: JoinOptions) -> Stage:
    match outcome:
        case Next.RUN:
            return Stage.DELIVERY if _needs_delivery(options) else Stage.TRAINING
        case Next.EXEC:
            return Stage.STANDBY
        case Next.EXIT:
            return Stage.EXIT


def _needs_delivery(options: JoinOptions) -> bool:
    """Returns whether the owner lacks the final model, and no whole node stays to serve it."""
    return is_undelivered(options.directory) and not (options.stay or options.attach)


@contextmanager
def _restoring_if_refused(directory: Path, options: Sequence[str] | None) -> Iterator[None]:
    """Restores the earlier remembered `options` if the block refuses the new ones.

    Otherwise an option that the run or the machine refuses would make the next start fail too.
    """
    try:
        yield
    except (UserError, ExceptionGroup) as error:
        # A running node raises groups, and most of its errors are not caused by an option.
        is_refusal = isinstance(error, UserError) or error.subgroup(RefusedOptionError)
        if is_refusal and options is not None:
            remember_options(directory, options)
        raise


def _standby(options: JoinOptions, inherited: InheritedFds, control: Controller) -> Standby:
    node_dir = open_directory(options.directory, None)
    return Standby(
        inherited=inherited,
        control=control,
        node_dir=node_dir,
        peer_id=Identity.load_or_create(node_dir.identity_path).peer_id,
        attaches=options.attach,
        supervisor_fd=options.supervisor_fd,
        serve_until=options.serve_until,
        is_unconfirmed=_is_unconfirmed(options.directory, control.state.record),
    )


def _is_unconfirmed(directory: Path, record: Record) -> bool:
    """Returns whether the node has finished with a model that may not be the final one."""
    if record.ended != "finished" and not is_undelivered(directory):
        return False
    # Imported late, because most paused nodes have not finished and should use little memory.
    from p2pdiloco_daemon.member.saved_progress import node_progress

    try:
        saved = node_progress(directory)
    except UserError as error:  # This error must not end a paused node.
        logger.warning("it is not known whether this node's model is the final one: %s", error)
        return True
    return saved.has_finished and not saved.is_final


def _run_node(
    stage: Stage,
    options: JoinOptions,
    inherited: InheritedFds,
    control: Controller,
    exec_standby: Callable[[], NoReturn],
) -> None:
    """Runs the stage TRAINING or DELIVERY, and hands over if another stage follows it."""
    from p2pdiloco_bootstrap.membership.addresses import split_peer
    from p2pdiloco_daemon.member.app import run_node
    from p2pdiloco_daemon.member.delivery import run_delivery

    for address in options.via:
        split_peer(address)  # The claim cannot check this, because the parser imports torch.
    delivers = stage is Stage.DELIVERY
    run = partial(run_delivery, until=options.serve_until) if delivers else run_node
    gc.freeze()  # A collection that walks torch's objects would stop the loop for half a second.
    # `exec_standby` is called inside this block, because closing the runner first would wait for
    # downloads in threads.
    with closing(asyncio.Runner()) as runner, _standby_after_obstacle(control, exec_standby):
        has_learner_process = not (options.attach or delivers)
        with running_forkserver() if has_learner_process else nullcontext() as forkserver:
            # A delivery does not probe the GPU, which would take memory.
            devices = ("cpu",) if delivers else chosen_devices(options)
            node = node_options(options, forkserver, devices)
            returns_to_standby = runner.run(run(node, inherited, control))
        # The node is to pause or restart, or the run has resumed during a delivery.
        if returns_to_standby:
            exec_standby()
        if delivers and is_undelivered(options.directory):
            logger.info(
                "this node has stopped serving the final model, which its owner may still lack; to "
                "serve it again: p2pdiloco join --dir %s",
                shlex.quote(str(options.directory.absolute())),
                extra=ESSENTIAL,
            )
        has_finished = control.state.record.ended == "finished"
        if stage is Stage.TRAINING and has_finished and _needs_delivery(options):
            _start_delivery(options, inherited, control.state)


@contextmanager
def _standby_after_obstacle(
    control: Controller, exec_standby: Callable[[], NoReturn]
) -> Iterator[None]:
    """Returns to the standby if the block fails while the node enters or leaves a pause.

    `Controller.retries_after` tests both that condition and whether the error is an obstacle that
    may pass, such as a full disk.
    """
    try:
        yield
    except (P2PDilocoError, OSError, ExceptionGroup) as error:
        if control.retries_after(error):
            exec_standby()
        raise


def _start_delivery(options: JoinOptions, inherited: InheritedFds, state: ControlState) -> None:
    """Hands over to a process that serves the final model for up to `--serve-hours`.

    Normally a detached process serves the model, so that this one can exit. A service's children
    end with the service, so there this process replaces itself instead. Under any other supervisor,
    or as process 1 of a container, the node just exits.
    """
    hours = SERVE_HOURS if options.serve_hours is None else options.serve_hours
    may_detach = options.supervisor_fd is None and os.getpid() != 1
    if not hours or not (may_detach or options.is_service):
        return
    directory = options.directory.absolute()
    until = time.time() + 3600 * hours
    arguments = replace(options.for_successor(), serve_until=until).to_argv()
    try:
        grant_lease(directory)
        if options.is_service:
            hand_over(inherited, state, arguments)  # This exec never returns.
        pid = detach(inherited, state, arguments)
    except OSError as error:
        logger.warning("the final model cannot be served in the background: %s", error)
        return
    note_page(directory, inherited.port, pid)
    with suppress(OSError):  # The terminal may be gone.
        print(
            f"process {pid} serves this model in the background, without learner or GPU, "
            "until the run's owner has the final model, or "
            f"for {hours:g} h ({deadline_words(until)}); "
            f"to stop it: p2pdiloco leave --dir {shlex.quote(str(directory))}",
            flush=True,
        )
