"""The composition root: makes a node's parts, in the order in which they need each other.

    page -> network (p2pd, DHT, HTTP) -> spec -> files -> replica -> core and shell -> learner

The first two are in `node_context`. Leaving is the reverse of the reading order. The parts do not
know this module.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Coroutine
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from p2pdiloco.errors import P2PDilocoError, UserError
from p2pdiloco.node import Node
from p2pdiloco.optim.averaging import is_averaged
from p2pdiloco.optim.fragments import Fragment, fragments_of
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_bootstrap.http.peer_api import add_files, exchange_application
from p2pdiloco_bootstrap.http.probe_route import add_probe
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_daemon.learner import learner as learners
from p2pdiloco_daemon.learner.attached import attached_learner, require_attachable
from p2pdiloco_daemon.learner.learner import Learner, LearnerOptions, running_learner
from p2pdiloco_daemon.learner.messages import UNLIMITED
from p2pdiloco_daemon.learner.report import LearnerReport
from p2pdiloco_daemon.limits.controller import Controller
from p2pdiloco_daemon.limits.options import NodeOptions
from p2pdiloco_daemon.limits.resources import memory_to_join, require_resources_to_join
from p2pdiloco_daemon.node.admission import NEEDS_INVITE
from p2pdiloco_daemon.node.context import NodeContext, find_spec, first_peers, node_context
from p2pdiloco_daemon.node.handover import InheritedFds
from p2pdiloco_daemon.node.run_status import unit_of
from p2pdiloco_daemon.node.status import Reporter
from p2pdiloco_daemon.provision.donors import Donors
from p2pdiloco_daemon.provision.joining import find_members, prepare_while_serving
from p2pdiloco_daemon.provision.provisioner import Provisioner
from p2pdiloco_daemon.provision.states import show_fetches
from p2pdiloco_daemon.rl.dispatch.service import RlService
from p2pdiloco_daemon.rl.user_code.task import open_rl_task
from p2pdiloco_daemon.rl.worker.report import RolloutReport
from p2pdiloco_daemon.rl.worker.worker import (
    Policy,
    RolloutEvent,
    RolloutOptions,
    Rollouts,
    running_rollouts,
)
from p2pdiloco_daemon.shell.finish import export_command, leave_when_finished
from p2pdiloco_daemon.shell.node_shell import NodeShell
from p2pdiloco_daemon.shell.periodic import (
    discover,
    drain_when_asked,
    report_uplink_capacity,
    report_uplink_usage,
    save_periodically,
    tell_of_sleep,
)
from p2pdiloco_daemon.shell.pressure import measure_machine
from p2pdiloco_daemon.shell.restore import restore_node
from p2pdiloco_daemon.shell.running_average import RunningAverage
from p2pdiloco_daemon.shell.strategies.selection import handlers_of
from p2pdiloco_daemon.status.api_routes import add_api
from p2pdiloco_daemon.storage.content_source import NodeContent
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.storage.replica import replica_of
from p2pdiloco_daemon.storage.store import Store
from p2pdiloco_daemon.system.loop_lag import LagMonitor
from p2pdiloco_daemon.system.signals import stop_signals

GOODBYE_S = 2.0

T = TypeVar("T")

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class RunContext:
    """The parts of a node that depend on its run."""

    signed: SignedSpec
    storage: NodeStorage
    shell: NodeShell
    report: LearnerReport
    look_again: asyncio.Event
    """Set when members should be looked for at once."""
    rl: RlService | None
    """Only in a run that learns from rollouts."""
    provisioner: Provisioner


async def run_node(options: NodeOptions, inherited: InheritedFds, control: Controller) -> bool:
    """Runs a node until the run is finished, one of `stop_signals`, or `control` stops it.

    Returns whether it has only stopped to pause or to start anew. Raises UserError.
    """
    with stop_signals(options.supervisor_fd) as signalled:
        async with (
            control.watching(),
            node_context(options, inherited, control, signalled) as context,
        ):
            if signed := await _until_stopped(find_spec(context), context.stop):
                if signed.spec.security.members_only and context.gate is None:
                    raise UserError(f"{options.directory} has lost its certificate; {NEEDS_INVITE}")
                options.require_suitable(signed.spec)
                require_attachable(signed.spec, options)
                if await control.allows_memory(memory_to_join(signed.spec, options).host_bytes):
                    await require_resources_to_join(signed.spec, options)
                    await _take_part(context, signed)
    return control.comes_back and not signalled.is_set()


async def _until_stopped(wanted: Awaitable[T], stop: asyncio.Event) -> T | None:
    """The result, or None if the person stops first."""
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


async def _provision(context: NodeContext, spec: RunSpec, storage: NodeStorage) -> Provisioner:
    """Returns when the files for the first step are on disk, if the run carries any."""
    provider, network, run_id = context.provider, context.network, context.node_dir.run_id
    members = partial(find_members, network, run_id, storage)
    donors = Donors(context.exchange, first_peers(context.node_dir), members)
    provisioner = Provisioner(
        spec,
        context.options,
        context.identity.peer_id,
        context.exchange,
        donors,
        provider.provision,
    )
    if spec.manifest:
        provider.run_name, provider.sentence = (
            spec.name,
            "Getting the files that the first step needs.",
        )
        await prepare_while_serving(provisioner, network, run_id, context.traffic)
    return provisioner


async def _take_part(context: NodeContext, signed: SignedSpec) -> None:
    """Trains in the run until the node is stopped."""
    fragments = fragments_of(signed.spec)
    generates = bool(context.options.rollouts or signed.spec.rl)
    context.control.num_workers = 1 + len(context.options.more_devices) + generates
    async with AsyncExitStack() as stack:
        worker = stack.enter_context(ThreadPoolExecutor(1, "worker"))
        disk = stack.enter_context(ThreadPoolExecutor(1, "disk"))
        store = stack.enter_context(
            Store(context.node_dir.directory, len(fragments), is_locked=True)
        )
        storage = NodeStorage(replica_of(signed.spec, fragments), store, worker, disk)
        provisioner = await _until_stopped(_provision(context, signed.spec, storage), context.stop)
        if provisioner is None:
            return
        node = await _restore(context, signed, storage)
        tasks = await stack.enter_async_context(asyncio.TaskGroup())
        shell = NodeShell(node, storage, context.exchange, tasks, partial(handlers_of, signed.spec))
        if context.gate:
            context.gate.on_orders = shell.take_orders
        files = RunFiles.in_directory(context.node_dir.directory)
        rl = None
        if signed.spec.rl:
            rl_task = stack.enter_context(open_rl_task(signed.spec, files))
            rl = RlService(signed, shell, context.traffic, files, rl_task)
        run = RunContext(signed, storage, shell, LearnerReport(), asyncio.Event(), rl, provisioner)
        on_the_network = partial(_on_the_network, context, run)
        await stack.enter_async_context(context.network.working(on_the_network))
        lag = LagMonitor(partial(tell_of_sleep, shell, run.look_again))
        context.provider.reporter = _reporter(context, run, lag)
        owner = tasks.create_task(shell.run(), name="owner of the core")
        learner = await stack.enter_async_context(_learning(context, run, worker))
        shell.learner = learner
        rollouts = None
        if generates:
            rollouts = await stack.enter_async_context(_generating(context, run, worker))
        if rl:
            rl.learner, rl.rollouts = learner, rollouts
        background = [
            tasks.create_task(work, name=name)
            for name, work in _background_tasks(context, run, learner, lag).items()
        ]
        await context.stop.wait()
        context.provider.reporter.stopping = True
        for task in background:
            task.cancel()
        await _leave(shell, learner, rollouts, owner)
        shell.save()


async def _restore(context: NodeContext, signed: SignedSpec, storage: NodeStorage) -> Node:
    context.provider.sentence = "Reading what is on disk."
    now = asyncio.get_running_loop().time()
    orders = context.orders if signed.spec.takes_orders else None
    name, wants_credit = context.control.kept.record.name, context.options.wants_credit
    restore = partial(restore_node, name=name, wants_credit=wants_credit)
    return await storage.disk.run(
        restore, storage, signed, context.identity, context.node_dir, now, orders
    )


async def _on_the_network(context: NodeContext, run: RunContext, host: Host) -> None:
    """As long as this host lives: serves what is held, and looks for members."""
    content = NodeContent(run.signed.pack(), run.shell.node, run.storage)
    server = exchange_application(
        content, context.traffic, run.shell.take_message, run.shell.strategy.served
    )
    add_files(server, run.provisioner.store.served, context.traffic)
    if run.signed.spec.sync.adaptive:
        membership = run.shell.node.state.membership
        add_probe(server, lambda peer: peer in membership.members, context.traffic)
    if context.options.rollouts:
        add_api(server.router, context.completions.handle)
    if run.rl:
        run.rl.add_to(server)
    async with host.serving(server):
        await discover(host, context.node_dir.run_id, run.shell, run.storage, run.look_again)


@asynccontextmanager
async def _generating(
    context: NodeContext, run: RunContext, worker: Executor
) -> AsyncIterator[Rollouts]:
    """Runs a rollout worker, which also serves completions."""
    if run.signed.spec.rl:
        run.shell.tell("this run learns from rollouts: this node generates, too")
    now, report = asyncio.get_running_loop().time, RolloutReport()

    def on_event(event: RolloutEvent) -> None:
        report.take(event, now())
        assert context.provider.reporter
        context.provider.reporter.episodes.take(event)

    options = RolloutOptions(
        spec=run.signed.spec,
        run_id=run.signed.run_id,
        fragments=run.storage.replica.fragments,
        newest=partial(_newest_policy, run.storage),
        device=context.options.device,
        threads=context.control.threads,
        backend=context.options.rollout_backend,
        directory=str(context.node_dir.directory),
        forkserver=context.options.forkserver,
    )
    async with running_rollouts(options, on_event, worker) as rollouts:
        assert context.provider.reporter
        context.provider.reporter.rollouts = report
        context.completions.model = run.signed.spec.name
        context.completions.rollouts = rollouts
        try:
            yield rollouts
        finally:
            context.completions.rollouts = None


def _newest_policy(storage: NodeStorage) -> Policy | None:
    """The anchors, once all are held."""
    held = [storage.replica.state(p) for p in range(len(storage.replica.fragments))]
    states = [state for state in held if state]
    if len(states) < len(held):
        return None
    return Policy(sum(state.version for state in states), [state.anchor for state in states])


def _reporter(context: NodeContext, run: RunContext, lag: LagMonitor) -> Reporter:
    return Reporter(
        spec=run.signed.spec,
        run_id=run.signed.run_id,
        started=context.provider.started,
        now=asyncio.get_running_loop().time,
        node=run.shell.node,
        shell=run.shell,
        storage=run.storage,
        traffic=context.traffic,
        lag=lag,
        learner=run.report,
        network=context.network,
        admission_refusals=context.network.refusals,
        addresses=context.network.addresses,
        dispatched=run.rl.status if run.rl else None,
        page_url=context.provider.page_url,
        export_command=export_command(context.node_dir.directory),
    )


def _background_tasks(
    context: NodeContext, run: RunContext, learner: Learner, lag: LagMonitor
) -> dict[str, Coroutine[None, None, None]]:
    """What runs beside the core until the node leaves."""
    background = {
        "lag monitor": lag.run(),
        "saving": save_periodically(run.storage, run.shell, context.node_dir.directory),
        "uplink": (
            report_uplink_capacity(run.shell, context.exchange, context.traffic, context.network)
            if run.signed.spec.sync.adaptive
            else report_uplink_usage(run.shell, context.traffic)
        ),
        "settling": drain_when_asked(context.settle, learner, run.shell, run.report),
        "strategy": run.shell.strategy.run(),
        "the end": _until_finished(context, run),
        "fetches": show_fetches(run.storage.replica, context.exchange, context.provider.provision),
    }
    assert context.provider.reporter
    background["merge rate"] = context.provider.reporter.keep_measuring()
    if is_averaged(run.signed.spec):
        background["averaging"] = RunningAverage(run.shell.node, run.storage).run()
    if run.provisioner.shards:
        background["fetching shards"] = run.provisioner.shards.run()
    if run.rl:
        background["dispatching"] = run.rl.dispatch(context.exchange, context.network.session)
    if run.signed.spec.sync.slack_steps:
        background["measuring"] = measure_machine(
            context.served,
            run.storage,
            run.shell,
            context.traffic,
            run.report,
            context.provider.reporter.rollouts,
            context.options.pacing_target_s,
        )
    return background


async def _until_finished(context: NodeContext, run: RunContext) -> None:
    stays = context.options.stays or context.options.attaches  # a script takes the final model
    leave = None if stays else context.stop.set
    await leave_when_finished(run.shell, context.options.say, leave, unit_of(run.signed.spec))
    context.control.note_finished()


async def _leave(
    shell: NodeShell, learner: Learner, rollouts: Rollouts | None, owner: asyncio.Task[None]
) -> None:
    logger.info("leaving")
    async with asyncio.TaskGroup() as stops:
        stops.create_task(learner.stop())
        if rollouts:
            stops.create_task(rollouts.stop())
    await shell.leave(GOODBYE_S)
    await owner


def _learning(
    context: NodeContext, run: RunContext, worker: Executor
) -> AbstractAsyncContextManager[Learner]:
    options = _learner_options(context, run.signed.spec, run.storage.replica.fragments)
    on_event, anchors = partial(_on_learner, run), run.storage.replica.anchors
    if context.scripts is None:
        return running_learner(options, on_event, worker)
    finished, node = run.shell.finished, run.shell.node.state
    return attached_learner(options, on_event, worker, context.scripts, anchors, finished, node)


def _learner_options(
    context: NodeContext, spec: RunSpec, fragments: tuple[Fragment, ...]
) -> LearnerOptions:
    return LearnerOptions(
        spec=spec,
        fragments=fragments,
        directory=context.node_dir.directory,
        node_key=context.identity.peer_id,
        preferences=context.options.preferences,
        device=context.options.device,
        more_devices=context.options.more_devices,
        is_sharded=context.options.is_sharded,
        threads=context.control.threads,
        budget_bytes=_learner_budget(context, spec),
        forkserver=context.options.forkserver,
    )


def _learner_budget(context: NodeContext, spec: RunSpec) -> int:
    if (limit := context.control.limits.memory_bytes) is None:
        return UNLIMITED
    left = max(0, limit - memory_to_join(spec, context.options).other_bytes)
    return 0 if context.control.kept.use_min_memory else left


def _on_learner(run: RunContext, event: learners.LearnerEvent) -> None:
    run.report.take(event, asyncio.get_running_loop().time())
    run.shell.strategy.on_learner(event)
    if isinstance(event, learners.ShardOpened) and run.provisioner.shards:
        run.provisioner.shards.on_opened(event.index)
    if run.rl:
        run.rl.on_learner(event)
