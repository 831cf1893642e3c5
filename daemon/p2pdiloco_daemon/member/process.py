"""The life of the `p2pdiloco join` process: which stage it runs, and what follows that stage.

    claim --> standby --> training or delivery --> exit
                 ^                 |
                 +----- exec ------+

- The claim locks the node's directory and opens the socket of its status page (`claim.py`). A
  `join` that another `join` has started inherits the lock and the socket instead (`handover.py`).
- The standby serves the status page, without torch, for as long as the node is paused
  (`standby.py`).
- Training runs the whole node (`app.py`).
- The delivery takes the place of training if the node has finished while the run's owner was away.
  It serves the final model, without a learner, until the owner has it (`delivery.py`). Training
  that ends in this way starts a new `join` for the delivery, under a lease (`delivery_lease.py`).
- With `--follow`, a node whose run is over returns to the standby. It waits there for the owner's
  next run, and hands over to a node in that run's directory (`following/`).

A running node returns to the standby in order to pause, or to apply a new limit on threads, memory
or writes. It does so by exec, because only that frees all the memory that torch has taken.

This module must not import torch at its top, or a paused node would hold that memory too.
"""

import asyncio
import logging
import os
import shlex
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from dataclasses import replace
from typing import NoReturn, assert_never

from p2pdiloco.errors import P2PDilocoError, UserError
from p2pdiloco.limits.settings import Machine
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.limits.controller import Controller
from p2pdiloco_daemon.limits.record import ControlState
from p2pdiloco_daemon.member.claim import Claim, TakeoverWarning, claim_node, keep_log
from p2pdiloco_daemon.member.delivery_lease import SERVE_HOURS, deadline_words, grant_lease
from p2pdiloco_daemon.member.following.node_chain import NextNode, drop_leftovers
from p2pdiloco_daemon.member.following.offers import pass_over, pass_over_if_too_large
from p2pdiloco_daemon.member.following.waiting import tell_of_next_run
from p2pdiloco_daemon.member.handover import InheritedFds, detach, hand_over, receive_handover
from p2pdiloco_daemon.member.into_ollama import STOPPED_CODE, deliver_until_stopped
from p2pdiloco_daemon.member.next_run import (
    awaits_successor,
    enter_next_run,
    takes_replacing_run,
    tell_of_wait,
)
from p2pdiloco_daemon.member.option_checks import (
    chosen_devices,
    node_options,
    require_peer_addresses,
)
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.member.owners_rows import complete_deletion
from p2pdiloco_daemon.member.standby import StandbyOutcome, build_standby
from p2pdiloco_daemon.storage.files import logging_store_errors
from p2pdiloco_daemon.storage.join_options import remember_options, remember_paths
from p2pdiloco_daemon.storage.layout import is_undelivered
from p2pdiloco_daemon.storage.node_directory import open_directory
from p2pdiloco_daemon.storage.page_file import note_page
from p2pdiloco_daemon.system.imports import freeze_objects
from p2pdiloco_daemon.system.log import configure_logging
from p2pdiloco_daemon.system.processes.forkserver import running_forkserver
from p2pdiloco_daemon.system.sensors import this_machine
from p2pdiloco_daemon.system.terminal import ESSENTIAL
from p2pdiloco_daemon.training.compute_options import RefusedOptionError

logger = logging.getLogger(__name__)


def run_join(options: JoinOptions) -> int:
    """Runs `join`, and returns its exit code."""
    machine = this_machine()
    with TakeoverWarning() as takeover:
        if options.handover_fd is None:
            claim = claim_node(options, machine, on_takeover=takeover.record)
        else:
            claim = _inherit_claim(options, options.handover_fd)
        if claim is None:
            return 0
        with closing(claim.fds), _restoring_options_if_refused(claim):
            enter_next_run(claim.options.directory)
            tell_of_wait(claim.options.directory)
            complete_deletion(claim.options.directory)
            code = _run_stages(claim, machine)
    is_bare = not (options.invite or options.follow or options.is_service or options.serve_until)
    if is_bare and code == 0 and options.handover_fd is None:
        tell_of_next_run(claim.options)
    return code


def start_background_delivery(
    options: JoinOptions, inherited: InheritedFds, state: ControlState
) -> None:
    """Hands over to a process that serves the final model for up to `--serve-hours`.

    Normally a detached process serves the model, so that this one can exit. A service's children
    end with the service, so there this process replaces itself instead. Under any other supervisor,
    or as process 1 of a container, nothing is started.
    """
    hours = SERVE_HOURS if options.serve_hours is None else options.serve_hours
    if hours == 0:
        return
    may_detach = options.supervisor_fd is None and os.getpid() != 1
    if not (may_detach or options.is_service):
        return
    directory = options.directory.absolute()
    until = time.time() + 3600 * hours
    successor_options = replace(options.for_successor(), serve_until=until)
    successor_argv = successor_options.to_argv()
    try:
        grant_lease(directory)
        if options.is_service:
            hand_over(inherited, state, successor_argv)  # This exec never returns.
        pid = detach(inherited, state, successor_argv)
    except OSError as error:
        logger.warning("the final model cannot be served in the background: %s", error)
        return
    note_page(directory, inherited.page.port, pid)
    with suppress(OSError):  # The terminal may be gone.
        print(
            f"process {pid} serves this model in the background, without learner or GPU, "
            "until the run's owner has the final model, or "
            f"for {hours:g} h ({deadline_words(until)}); "
            f"to stop it: p2pdiloco leave --dir {shlex.quote(str(directory))}",
            flush=True,
        )


def _inherit_claim(options: JoinOptions, handover_fd: int) -> Claim | None:
    """Receives the directory from the previous process. Returns None if nothing is left to do."""
    configure_logging()
    fds, state = receive_handover(handover_fd, options.directory)
    keep_log(options)
    was_started_to_deliver = bool(options.serve_until)
    if was_started_to_deliver and not is_undelivered(options.directory):
        # The run has resumed, so there is no final model to deliver. Only a node that runs as a
        # service goes back to training. A user would not expect that of a background process.
        if not options.is_service:
            logger.warning("nothing trains in the background; `p2pdiloco join` trains again")
            return None
        options = replace(options, serve_until=None)
    return Claim(options, options_before=None, fds=fds, state=state)


def _run_stages(claim: Claim, machine: Machine) -> int:
    """Waits in standby while the node is paused, trains or delivers, and returns the exit code."""
    options = claim.options
    if options.follow:
        pass_over_if_too_large(claim.state, _membership_id(claim), options.directory)
    # The controller changes `claim.state` in place, so a successor gets the newest state.
    control = Controller(
        options.directory,
        claim.state,
        machine,
        has_attached_script=options.attach,
        is_restart=options.handover_fd is not None,
    )
    # A node saves the paths of `--data` when it starts, but a paused one may exit before that.
    if options.data and control.status.pause:
        with logging_store_errors():
            remember_paths(RunFiles.in_directory(options.directory), options.data)

    standby = build_standby(options, claim.fds, control)
    outcome = standby.wait()
    match outcome:
        case StandbyOutcome.RUN:
            if _needs_delivery(options):
                return _deliver(claim, control)
            return _train(claim, control)
        case StandbyOutcome.RESTART:
            _exec_standby(claim)
        case StandbyOutcome.NEXT_RUN:
            assert standby.waiting and standby.waiting.next
            _exec_next_run(claim, standby.waiting.next)
        case StandbyOutcome.EXIT:
            return 0
        case _:
            assert_never(outcome)


def _needs_delivery(options: JoinOptions) -> bool:
    """Returns whether the owner may lack the final model, and a delivery has to serve it.

    With `--stay` or `--attach`, the whole node runs and serves the model itself.
    """
    runs_whole_node = options.stay or options.attach
    can_deliver = not (runs_whole_node or awaits_successor(options.directory))
    return is_undelivered(options.directory) and can_deliver


def _train(claim: Claim, control: Controller) -> int:
    """Trains until the node stops. If it has finished without the owner, a delivery follows.

    The two blocks are nested so that things happen in this order:

    1. The forkserver starts before `runner.run` creates the event loop, whose files it must not
       inherit. The runner is wrapped in `closing`, because entering it would create the loop.
    2. The forkserver ends before the next process takes over, since an exec skips all cleanup. Any
       further resource belongs beside the forkserver.
    3. The runner is closed last, because that waits for downloads in threads.
    """
    from p2pdiloco_daemon.member.app import run_node

    options = claim.options
    require_peer_addresses(options)
    # A collection that walks torch's objects would stop the loop for half a second.
    freeze_objects()
    with closing(asyncio.Runner()) as runner, _retrying_from_standby(claim, control):
        # An attached script is the node's learner, so no learner has to be forked.
        forkserver_context = nullcontext() if options.attach else running_forkserver()
        with forkserver_context as forkserver:
            devices = chosen_devices(options)
            training_options = node_options(options, forkserver, devices)
            should_restart = runner.run(run_node(training_options, claim.fds, control))
        has_finished = claim.state.record.ended == "finished"
        if should_restart:
            _exec_standby(claim)
        code = 0
        if has_finished and options.ollama and not control.is_signalled:
            code = runner.run(deliver_until_stopped(options))
        if has_finished:
            _wait_if_following(claim, control, code)
        if has_finished and _needs_delivery(options):
            start_background_delivery(options, claim.fds, claim.state)
        return code


def _deliver(claim: Claim, control: Controller) -> int:
    """Serves the final model until the owner has it, the time is up, or the node is stopped."""
    from p2pdiloco_daemon.member.delivery import run_delivery

    options = claim.options
    require_peer_addresses(options)
    # A collection that walks torch's objects would stop the loop for half a second.
    freeze_objects()
    with closing(asyncio.Runner()) as runner, _retrying_from_standby(claim, control):
        # A delivery needs no GPU, and even probing for one would take memory.
        delivery_options = node_options(options, forkserver=None, devices=("cpu",))
        delivery = run_delivery(delivery_options, claim.fds, control, until=options.serve_until)
        should_restart = runner.run(delivery)
        if should_restart:
            _exec_standby(claim)
        elif is_undelivered(options.directory):
            logger.info(
                "this node has stopped serving the final model, which its owner may still lack; to "
                "serve it again: p2pdiloco join --dir %s",
                shlex.quote(str(options.directory.absolute())),
                extra=ESSENTIAL,
            )
            return 0
        code = 0
        if options.ollama and not control.is_signalled:
            code = runner.run(deliver_until_stopped(options))
        _wait_if_following(claim, control, code)
        return code


def _wait_if_following(claim: Claim, control: Controller, code: int) -> None:
    """Returns to the standby for the owner's next run, unless the user has stopped the node."""
    is_stopped = control.is_signalled or control.has_left or code == STOPPED_CODE
    if claim.options.follow and not is_stopped:
        drop_leftovers(claim.options.directory)
        _exec_standby(claim)


def _exec_next_run(claim: Claim, node: NextNode) -> NoReturn:
    """Replaces this process by the node of the next run, whose page has the same address."""
    fds = claim.fds
    if node.lock:
        page = note_page(node.options.directory, fds.page.port, token=fds.page.token)
        fds = InheritedFds(node.lock, fds.listener, page)
    hand_over(fds, node.state_from(claim.state), node.options.for_successor().to_argv())


def _membership_id(claim: Claim) -> str:
    return open_directory(claim.options.directory, None).membership_id


def _exec_standby(claim: Claim) -> NoReturn:
    """Replaces this process by a new `join`, which keeps the claim and begins in the standby."""
    hand_over(claim.fds, claim.state, claim.options.for_successor().to_argv())


@contextmanager
def _retrying_from_standby(claim: Claim, control: Controller) -> Iterator[None]:
    """Returns to the standby, to try again later, if the block fails for a reason that may pass.

    Such reasons are a full disk, too little memory and a port that is taken. This applies only to a
    node that has paused or restarted, or is about to. On a first start, the error is raised.
    It also returns there if the owner has replaced the run, to take part in the next one. With
    `--follow`, it passes over a run that fails, and waits for another.
    """
    try:
        yield
    except (P2PDilocoError, OSError, ExceptionGroup) as error:
        directory = claim.options.directory
        if takes_replacing_run(directory, error):
            _exec_standby(claim)
        if _passes_over(claim, control, error):
            pass_over(claim.state, _membership_id(claim), directory, error)
            _exec_standby(claim)
        if control.retries_after(error):
            _exec_standby(claim)
        raise


def _passes_over(claim: Claim, control: Controller, error: Exception) -> bool:
    """Returns whether a node goes on following after this error.

    A bug ends it, and so does a mistake in the options that its user has just typed.
    """
    options = claim.options
    if not options.follow or control.is_signalled or control.has_left:
        return False
    if isinstance(error, ExceptionGroup) and error.split((P2PDilocoError, OSError))[1]:
        return False
    was_typed = options.handover_fd is None and not options.is_service
    is_mistake = isinstance(error, UserError | ExceptionGroup) and _is_refusal_of_options(error)
    return not (was_typed and is_mistake)


@contextmanager
def _restoring_options_if_refused(claim: Claim) -> Iterator[None]:
    """Restores the options that the directory remembered before, if the block refuses the new ones.

    Otherwise an option that the run or the machine refuses would make the next start fail too.
    """
    try:
        yield
    except (UserError, ExceptionGroup) as error:
        if _is_refusal_of_options(error) and claim.options_before is not None:
            remember_options(claim.options.directory, claim.options_before)
        raise


def _is_refusal_of_options(error: UserError | ExceptionGroup[Exception]) -> bool:
    """Returns whether the options are to blame for the error.

    They are for any UserError during the start. A running node raises groups of errors instead, and
    most of those have another cause.
    """
    if isinstance(error, UserError):
        return True
    return error.subgroup(RefusedOptionError) is not None
