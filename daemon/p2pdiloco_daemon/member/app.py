"""The composition root of a member's node, which builds its parts in dependency order.

    page -> network (p2pd, DHT, HTTP) -> spec -> files -> replica -> core and shell -> learner

`context.py` builds the page and the network, and `training/assembly.py` the replica, the core and
the shell. Once the node has the spec, it chooses a `Workload`, which takes part in the later steps.
The parts are torn down in reverse order. None of them imports this module.

`run_node` gets the run's spec, checks that this machine can take part, and calls `_train`, which
builds the rest.
"""

import asyncio
import logging
import shutil
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Executor
from contextlib import AbstractAsyncContextManager, AsyncExitStack, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.protocol.events import SealFound
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_bootstrap.http.peer_api import add_files
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_daemon.limits.controller import Controller
from p2pdiloco_daemon.member.context import NodeContext, find_spec, node_context
from p2pdiloco_daemon.member.current_spec import bootstrap_peers
from p2pdiloco_daemon.member.cut_off import pause_while_cut_off
from p2pdiloco_daemon.member.end_watch import TOO_LATE, EndWatch, is_core_stranded, until_too_late
from p2pdiloco_daemon.member.handover import InheritedFds
from p2pdiloco_daemon.member.next_run import lead_to_report
from p2pdiloco_daemon.member.option_checks import require_suitable
from p2pdiloco_daemon.member.options import NodeOptions
from p2pdiloco_daemon.member.own_result import OwnResult
from p2pdiloco_daemon.member.owners_rows import OwnersRows, is_over
from p2pdiloco_daemon.member.provision.donors import Donors
from p2pdiloco_daemon.member.provision.joining import find_members, prepare_while_serving
from p2pdiloco_daemon.member.provision.provisioner import Provisioner
from p2pdiloco_daemon.member.provision.states import show_fetches
from p2pdiloco_daemon.member.stage_reports import reporting_stages
from p2pdiloco_daemon.member.workloads.interface import MemberParts, Resources, Workload
from p2pdiloco_daemon.member.workloads.rl import RlWorkload
from p2pdiloco_daemon.member.workloads.serving import ServingWorkload
from p2pdiloco_daemon.status.progress_line import losses_of, send_losses, show_progress
from p2pdiloco_daemon.status.results import result_lines
from p2pdiloco_daemon.status.samples import general_lines, sample_lines
from p2pdiloco_daemon.storage.content_source import NodeContent
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.system.awake import keeping_awake
from p2pdiloco_daemon.system.processes.allocator import unmap_whole_vectors
from p2pdiloco_daemon.system.signals import stop_signals
from p2pdiloco_daemon.system.terminal import ESSENTIAL, say
from p2pdiloco_daemon.system.waiting import in_background
from p2pdiloco_daemon.system.yielding_thread import YieldingThread
from p2pdiloco_daemon.training.assembly import GOODBYE_S, OpenNode, open_node, open_storage
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.messages import UNLIMITED
from p2pdiloco_daemon.training.learner.supervision import learner as learners
from p2pdiloco_daemon.training.learner.supervision.attached import (
    attached_learner,
    require_attachable,
)
from p2pdiloco_daemon.training.learner.supervision.learner import (
    Learner,
    LearnerOptions,
    running_learner,
)
from p2pdiloco_daemon.training.learner.supervision.report import LearnerReport
from p2pdiloco_daemon.training.memory.estimates import WriteCache
from p2pdiloco_daemon.training.memory.resources import (
    memory_to_join,
    require_resources_to_join,
    write_cache_to_join,
)
from p2pdiloco_daemon.training.preview import what_is_trained
from p2pdiloco_daemon.training.shell.finish import leave_when_finished, mark_undelivered
from p2pdiloco_daemon.training.shell.link_reports import report_uplink_capacity
from p2pdiloco_daemon.training.shell.node_shell import NodeShell
from p2pdiloco_daemon.training.shell.periodic import discover, drain_when_asked
from p2pdiloco_daemon.training.shell.pressure import measure_machine

T = TypeVar("T")

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class RunContext:
    """The parts of a node that depend on its run."""

    signed: SignedSpec
    node: OpenNode
    storage: NodeStorage
    shell: NodeShell
    report: LearnerReport
    workload: Workload
    provisioner: Provisioner
    cache: WriteCache
    rows: OwnersRows | None
    """The rows that this node deletes when the run is over, if any."""


async def run_node(options: NodeOptions, inherited: InheritedFds, control: Controller) -> bool:
    """Runs a node until its run is finished, a stop signal arrives, or `control` stops it.

    Returns whether the node has stopped only to pause or to restart. Raises UserError for a problem
    that the user can fix.
    """
    with stop_signals(options.flags.supervisor_fd) as signalled:
        async with (
            control.watching(),
            node_context(options, inherited, control, signalled) as context,
            reporting_stages(context) as stages,
        ):
            signed = await _until_stopped(find_spec(context), context.stop)
            if signed:
                stages.lead = await asyncio.to_thread(lead_to_report, options.directory, signed)
                require_suitable(options, signed.spec)
                require_attachable(signed.spec, options.compute, has_data=bool(options.flags.data))
                trained = what_is_trained(signed.spec)
                logger.info("the run %s trains %s", signed.spec.name, trained, extra=ESSENTIAL)
                await _admit_and_train(context, signed)
    return control.comes_back and not signalled.is_set()


async def _until_stopped(wanted: Awaitable[T], stop: asyncio.Event) -> T | None:
    """Returns the result, or None if `stop` is set first."""
    finding = asyncio.ensure_future(wanted)
    stopping = asyncio.create_task(stop.wait(), name="stop")
    try:
        await asyncio.wait((finding, stopping), return_when=asyncio.FIRST_COMPLETED)
        return finding.result() if finding.done() else None
    finally:
        for task in (finding, stopping):
            task.cancel()
            with suppress(asyncio.CancelledError, P2PDilocoError):
                await task


def _choose_workload(context: NodeContext, signed: SignedSpec) -> Workload:
    """Returns the workload for an RL run, for a node that serves text, or for plain training."""
    parts = MemberParts(
        signed=signed,
        options=context.options,
        directory=context.node_dir.directory,
        session=context.network.session,
        exchange=context.exchange,
        traffic=context.traffic,
        provision=context.status.provision,
    )
    if signed.spec.traits.rolls_out:
        return RlWorkload(parts, context.completions)
    if context.options.compute.rollouts:
        return ServingWorkload(parts, context.completions)
    return Workload()


async def _provision(
    context: NodeContext, spec: RunSpec, storage: NodeStorage, workload: Workload
) -> Provisioner:
    """Gets the files that the first step needs, if the run has any, and returns their
    provisioner."""
    status = context.status
    network = context.network
    membership_id = context.node_dir.membership_id
    members = partial(find_members, network, membership_id, storage)
    donors = Donors(
        context.exchange, bootstrap_peers(context.node_dir), members, network.may_send_bulk
    )
    provisioner = Provisioner(
        spec,
        context.options,
        context.identity.peer_id,
        context.exchange,
        donors,
        status.provision,
        workload.prepare,
    )
    status.sentence = "Getting the files that the first step needs."
    await prepare_while_serving(provisioner, network, membership_id, context.traffic, storage)
    return provisioner


async def _admit_and_train(context: NodeContext, signed: SignedSpec) -> None:
    """Trains if the run fits. If only the user's limit is too low, the node pauses instead."""
    options = context.options
    needs = memory_to_join(signed.spec, options.compute)
    if not await context.control.allows_memory(needs.host_bytes_min):
        return
    offloaded_bytes = await require_resources_to_join(
        signed.spec, options.compute, options.directory, options.forkserver
    )
    host_bytes = needs.host_bytes + offloaded_bytes
    if offloaded_bytes and not await context.control.allows_memory(host_bytes):
        return
    await _train(context, signed, offloaded_bytes)


async def _train(context: NodeContext, signed: SignedSpec, offloaded_bytes: int) -> None:
    """Builds the storage, the core and the learner, and trains until the node is stopped."""
    workload = _choose_workload(context, signed)
    control = context.control
    options = context.options
    control.num_workers = 1 + len(options.compute.more_devices) + workload.num_processes
    context.status.idle_gpus = options.idle_gpus
    # A node that has broken its memory limit before gets no memory for a write cache.
    limit = 0 if control.state.use_min_memory else control.limits.memory_bytes
    cache = await asyncio.to_thread(
        write_cache_to_join, signed.spec, options.compute, limit, control.threads, offloaded_bytes
    )
    async with AsyncExitStack() as stack:
        awake = keeping_awake("Training a model", context.status.has_work, told=control.state)
        await stack.enter_async_context(awake)
        unmap_whole_vectors()
        worker = stack.enter_context(YieldingThread())
        directory = context.node_dir.directory
        writes = control.write_bytes_per_day
        storage = stack.enter_context(open_storage(signed.spec, directory, worker, cache, writes))
        peer = bootstrap_peers(context.node_dir)[0]
        watch = EndWatch(context.exchange, storage, peer, partial(context.is_connected_to, peer))
        async with (
            in_background(watch.ask(), "asking for the seal"),
            in_background(_leave_if_too_late(context, watch.is_stranded), "too late"),
        ):
            provisioning = _provision(context, signed.spec, storage, workload)
            provisioner = await _until_stopped(provisioning, context.stop)
        seal = await watch.seal()
        rows = await asyncio.to_thread(OwnersRows.held_in, directory, signed.spec)
        if provisioner is None:
            if rows and seal and seal.holds_under(context.orders):
                await asyncio.to_thread(rows.delete)
            return
        opening = open_node(context, signed, storage, context.options.flags.credit)
        node = await stack.enter_async_context(opening)
        shell = node.shell
        if seal:
            shell.post(SealFound(seal))
        report = LearnerReport()
        await stack.enter_async_context(workload.opened(shell, report))
        run = RunContext(signed, node, storage, shell, report, workload, provisioner, cache, rows)
        on_the_network = partial(_on_the_network, context, run)
        await stack.enter_async_context(context.network.working(on_the_network))
        node.reporter.learner = report
        context.status.meters = report.meters
        node.reporter.workload = workload
        core_task = node.start()
        learner = await stack.enter_async_context(_learning(context, run, worker))
        shell.learner = learner
        budget_bytes = _budget(context, run)
        resources = Resources(threads=control.threads, budget_bytes=budget_bytes, executor=worker)
        await stack.enter_async_context(workload.running(shell, learner, resources))
        if context.lender:
            context.lender.learner = workload.evaluator(learner)
        background = [
            node.tasks.create_task(work, name=name)
            for name, work in _background_tasks(context, run, learner).items()
        ]
        await context.stop.wait()
        node.reporter.stopping = True
        for task in background:
            task.cancel()
        if not control.must_stop:  # Otherwise the controller has said why, as for a pause.
            logger.info("leaving", extra=ESSENTIAL)
        await _leave(shell, learner, workload, core_task)
        shell.save()
        if rows and is_over(shell):
            await asyncio.to_thread(rows.delete)


async def _on_the_network(context: NodeContext, run: RunContext, host: Host) -> None:
    """Serves the peer API and looks for members, for as long as this host lives."""
    server = run.node.application(NodeContent(run.signed.pack(), run.shell.node, run.storage))
    add_files(server, run.provisioner.store.served, context.traffic)
    run.workload.add_routes(server)
    async with host.serving(server):
        await discover(
            host, context.node_dir.membership_id, run.shell, run.storage, run.node.rediscover
        )


def _background_tasks(
    context: NodeContext, run: RunContext, learner: Learner
) -> dict[str, Coroutine[None, None, None]]:
    """Returns, by name, the work that runs beside the core until the node leaves."""
    result = _own_result(context, run, learner)
    background = run.node.background_tasks() | {
        "uplink": report_uplink_capacity(
            run.shell, context.exchange, context.traffic, context.network
        ),
        "settling": drain_when_asked(context.settle, learner, run.shell, run.report),
        "strategy": run.shell.strategy.run(),
        "the end": _until_finished(context, run, result),
        "too late": _leave_if_too_late(context, partial(is_core_stranded, run.shell.node)),
        "fetches": show_fetches(run.storage.replica, context.exchange, context.status.provision),
    }
    # A supervised node, such as that of `train`, sends its losses to its supervisor instead.
    tell_progress = show_progress if context.options.flags.supervisor_fd is None else send_losses
    background["progress"] = tell_progress(context.status.build)
    if context.scripts is None:  # An attached script cannot be paused.
        background["cut off"] = pause_while_cut_off(context, run.shell, learner, run.report)
    if run.rows:
        background["holding rows"] = _hold_rows(context, run, run.rows)
    elif run.provisioner.shards:
        background["fetching shards"] = run.provisioner.shards.run()
    if result:
        background["own result"] = result.run()
        background["lowest loss"] = result.follow_losses()
    background |= run.workload.background_tasks()
    # With slack, a merge may be put off while this machine is busy, so its load is measured.
    if run.signed.spec.sync.slack_steps:
        background["measuring"] = measure_machine(
            context.served,
            run.storage,
            run.shell,
            context.traffic,
            run.report,
            run.workload.serving_load(),
            context.options.flags.pacing_target,
        )
    return background


async def _hold_rows(context: NodeContext, run: RunContext, rows: OwnersRows) -> None:
    """Fetches shards until the run is over, deletes the rows, and restarts if the run resumes."""
    shards = run.provisioner.shards
    async with in_background(shards.run(), "fetching shards") if shards else nullcontext():
        await rows.until_unneeded(run.shell)
    run.provisioner.give_up_rows()
    await rows.delete_until_resumed(run.shell)
    # A script reads its own data, and a restart would interrupt it.
    if not context.options.flags.attach or run.signed.spec.traits.rolls_out:
        await mark_undelivered(run.shell, False)
        await context.control.restart("the run resumes, so this node restarts to fetch its data")


def _own_result(context: NodeContext, run: RunContext, learner: Learner) -> OwnResult | None:
    """Returns the evaluation of the member's own data, if it has any, and adds it to the status."""
    status = context.status
    scored_on = status.provision.scored_on
    if not (scored_on and run.signed.spec.traits.has_held_out):
        return None
    result = OwnResult(
        run.signed.spec,
        run.node,
        learner,
        is_held_out=scored_on == "held-out",
        is_hidden=context.options.flags.hide_result,
    )
    status.results = result.rows
    status.general = result.general
    status.remaining = result.remaining
    status.meters = lambda: result.meters() or run.report.meters()
    status.final_report = result.report
    return result


async def _until_finished(context: NodeContext, run: RunContext, result: OwnResult | None) -> None:
    """Waits for the end of the run, and then stops the node unless it is meant to stay."""

    async def stop_when_free() -> None:
        """Stops the node, once the bootstrap peer on this machine no longer needs its learner."""
        if context.lender and context.lender.callers:
            run.shell.tell("this node stays to evaluate the final model for the bootstrap peer")
            await context.lender.until_released()
        context.stop.set()

    # An attached script still has to receive the final model.
    stays = context.options.flags.stay or context.options.flags.attach
    leave = None if stays else lambda: run.shell.start(stop_when_free(), "last evaluations")
    tell = partial(_say_with_loss, context)
    until_evaluated = result.until_evaluated if result else None
    await leave_when_finished(run.shell, tell, leave, run.signed.spec.traits.unit, until_evaluated)
    context.control.note_finished()


async def _leave_if_too_late(context: NodeContext, is_stranded: Callable[[], bool]) -> None:
    """Stops a node that cannot get the model of a finished run, unless it is meant to stay."""
    if context.options.flags.stay or context.options.flags.attach:
        return
    await until_too_late(is_stranded)
    with suppress(OSError):  # The terminal may be gone.
        say(TOO_LATE)
    context.control.note_finished()
    context.stop.set()


def _say_with_loss(context: NodeContext, words: str) -> None:
    """Prints `words` after the node's last losses, and before any result on its own data."""
    losses = [f"this node ends with {each}" for each in losses_of(context.status.build())]
    general = context.status.general()
    samples = sample_lines((), general, "", shutil.get_terminal_size().columns)
    results = [*samples, *general_lines(general), *result_lines(context.status.results())]
    say("\n".join([*losses, words, *results]))


async def _leave(
    shell: NodeShell, learner: Learner, workload: Workload, core_task: asyncio.Task[None]
) -> None:
    """Stops the learner and the workload, says goodbye to the peers, and waits for the core to
    end."""
    async with asyncio.TaskGroup() as stops:
        stops.create_task(learner.stop())
        stops.create_task(workload.stop())
    await shell.leave(GOODBYE_S)
    await core_task


def _learning(
    context: NodeContext, run: RunContext, worker: Executor
) -> AbstractAsyncContextManager[Learner]:
    """Returns the context that runs the learner: a child process, or the user's attached script."""
    options = _learner_options(context, run)
    on_event = partial(_on_learner, run)
    anchors = run.storage.replica.anchors
    if context.scripts is None:
        return running_learner(options, on_event, worker)
    finished = run.shell.finished
    node = run.shell.node
    return attached_learner(options, on_event, worker, context.scripts, anchors, finished, node)


def _learner_options(context: NodeContext, run: RunContext) -> LearnerOptions:
    return LearnerOptions(
        spec=run.signed.spec,
        fragments=run.storage.replica.fragments,
        directory=context.node_dir.directory,
        node_key=context.identity.peer_id,
        compute=context.options.compute,
        threads=context.control.threads,
        budget_bytes=_budget(context, run),
        write_limit=run.storage.disk.write_limit,
        worker=context.options.compute.worker(run.signed.spec),
        forkserver=context.options.forkserver,
    )


def _budget(context: NodeContext, run: RunContext) -> int:
    """Returns the bytes of host memory that the node's limit leaves for learner and workload.

    A budget of 0 makes the learner take the settings that use the least memory.
    """
    limit = context.control.limits.memory_bytes
    if limit is None:
        return UNLIMITED
    needs = memory_to_join(run.signed.spec, context.options.compute)
    taken = needs.other_bytes + run.cache.num_bytes
    left = max(0, limit - taken)
    return 0 if context.control.state.use_min_memory else left


def _on_learner(run: RunContext, event: learners.LearnerEvent) -> None:
    """Passes a learner's event to each part that needs it."""
    run.report.take(event, asyncio.get_running_loop().time())
    run.shell.strategy.on_learner(event)
    if isinstance(event, messages.ShardOpened) and run.provisioner.shards:
        run.provisioner.shards.on_opened(event.index)
    run.workload.on_learner(event)
