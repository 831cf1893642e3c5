"""The composition root of a member's node, which builds its parts in dependency order.

    page -> network (p2pd, DHT, HTTP) -> spec -> files -> replica -> core and shell -> learner

`context.py` builds the page and the network, `training/assembly.py` the replica, the core and the
shell, and `learning.py` the learner with its workload. The parts are torn down in reverse order.
None of them imports this module.

`run_node` gets the run's spec, checks that this machine can take part, and calls `_train`, which
builds the rest. The other functions are the background tasks, and the ways in which a node ends:

- It finishes with the run, and prints the scores (`_until_finished`).
- It has come too late to get the final model (`_leave_if_too_late`). Before it has a core, it
  learns of the run's end from the *seal*, the bootstrap peer's statement of the final model.
- In either case it deletes the *rows*, its copy of the owner's training data (`_hold_rows`).
"""

import asyncio
import logging
import shutil
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack, nullcontext, suppress
from dataclasses import dataclass
from functools import partial

from p2pdiloco.display import printable
from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.protocol.events import SealFound
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_bootstrap.http.peer_api import add_files
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_daemon.limits.controller import Controller
from p2pdiloco_daemon.member.context import NodeContext, find_spec, node_context
from p2pdiloco_daemon.member.current_spec import bootstrap_peers
from p2pdiloco_daemon.member.end_watch import TOO_LATE, EndWatch, is_core_stranded, until_too_late
from p2pdiloco_daemon.member.following.run_watch import take_stock
from p2pdiloco_daemon.member.handover import InheritedFds
from p2pdiloco_daemon.member.into_ollama import ollama_step, put_into_ollama
from p2pdiloco_daemon.member.learning import Learning
from p2pdiloco_daemon.member.next_run import lead_to_report
from p2pdiloco_daemon.member.node_options import NodeOptions
from p2pdiloco_daemon.member.option_checks import require_suitable
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.member.owners_rows import OwnersRows, is_over
from p2pdiloco_daemon.member.provision.peers import Donors
from p2pdiloco_daemon.member.provision.provisioner import (
    Provisioner,
    find_members,
    prepare_while_serving,
    show_fetches,
)
from p2pdiloco_daemon.member.result_fetch import ResultFetch
from p2pdiloco_daemon.member.stage_reports import reporting_stages
from p2pdiloco_daemon.member.workloads.interface import Workload
from p2pdiloco_daemon.status.progress_line import (
    log_problems,
    losses_of,
    print_progress,
    print_result,
    show_progress,
)
from p2pdiloco_daemon.status.results import general_lines, result_lines, sample_lines
from p2pdiloco_daemon.status.view import Status
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.system.awake import keeping_awake
from p2pdiloco_daemon.system.signals import stop_signals
from p2pdiloco_daemon.system.terminal import ESSENTIAL, say
from p2pdiloco_daemon.system.waiting import all_in_background, in_background
from p2pdiloco_daemon.training.assembly import OpenNode, open_node, open_storage
from p2pdiloco_daemon.training.learner.messages import ShardOpened
from p2pdiloco_daemon.training.learner.supervision.attached import require_attachable
from p2pdiloco_daemon.training.learner.supervision.learner import LearnerEvent
from p2pdiloco_daemon.training.preview import what_is_trained
from p2pdiloco_daemon.training.reporting.status import StatusBuilder
from p2pdiloco_daemon.training.run_result import NO_RESULT
from p2pdiloco_daemon.training.shell.finish import leave_when_finished, mark_undelivered
from p2pdiloco_daemon.training.shell.link_reports import report_uplink_capacity
from p2pdiloco_daemon.training.shell.node_content import NodeContent

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class RunContext:
    """The parts of a node that depend on its run."""

    signed: SignedSpec
    node: OpenNode
    learning: Learning
    provisioner: Provisioner
    result: ResultFetch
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
            in_background(print_progress(context.status.build), "events"),
        ):
            signed = await _until_stopped(find_spec(context), context.stop)
            if signed:
                stages.lead = await asyncio.to_thread(lead_to_report, options.directory, signed)
                require_suitable(options, signed.spec)
                require_attachable(signed.spec, options.compute, has_data=bool(options.flags.data))
                trained = what_is_trained(signed.spec)
                logger.info("the run %s trains %s", signed.spec.name, trained, extra=ESSENTIAL)
                if options.flags.follow:
                    await take_stock(signed.spec, context.store, control)
                learning = Learning(context, options, signed, context.scripts)
                if await learning.admit():
                    await _train(context, signed, learning)
    return control.comes_back and not signalled.is_set()


async def _until_stopped[T](wanted: Awaitable[T], stop: asyncio.Event) -> T | None:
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
        context.store,
        workload.prepare,
    )
    status.sentence = "Getting the files that the first step needs."
    await prepare_while_serving(provisioner, network, membership_id, context.traffic, storage)
    return provisioner


async def _train(context: NodeContext, signed: SignedSpec, learning: Learning) -> None:
    """Opens the storage, gets the run's files, and trains until the node is stopped."""
    control = context.control
    directory = context.node_dir.directory
    cache = await learning.write_cache()
    async with AsyncExitStack() as stack:
        awake = keeping_awake("Training a model", context.status.has_work, told=control.state)
        await stack.enter_async_context(awake)
        writes = control.limits.write_bytes_per_day
        storage = stack.enter_context(open_storage(signed.spec, directory, cache, writes))
        peer = bootstrap_peers(context.node_dir)[0]
        watch = EndWatch(
            context.exchange, storage, peer, partial(context.network.is_connected_to, peer)
        )
        async with (
            in_background(watch.ask(), "asking for the seal"),
            in_background(_leave_if_too_late(context, watch.is_stranded), "too late"),
        ):
            provisioning = _provision(context, signed.spec, storage, learning.workload)
            provisioner = await _until_stopped(provisioning, context.stop)
        seal = await watch.seal()
        rows = await asyncio.to_thread(OwnersRows.held_in, directory, signed.spec)
        if provisioner is None:  # The node was stopped before it had its files.
            if rows and seal and seal.holds_under(context.orders):
                await asyncio.to_thread(rows.delete)
            return
        opening = open_node(context, signed, storage, context.options.flags.credit)
        node = await stack.enter_async_context(opening)
        if seal:
            node.shell.post(SealFound(seal))
        result = ResultFetch(signed, node.shell)
        await _take_part(context, RunContext(signed, node, learning, provisioner, result, rows))
        if rows and is_over(node.shell):
            await asyncio.to_thread(rows.delete)


async def _take_part(context: NodeContext, run: RunContext) -> None:
    """Runs the core and the learner until the node is stopped, and then says goodbye."""
    node = run.node
    async with (
        run.learning.opened(node),
        context.network.working(partial(_on_the_network, context, run)),
        node.running(),
        run.learning.running(node, partial(_follow_shards, run.provisioner)),
    ):
        _show_learning(context.status, run.learning, run.result)
        context.status.ollama = ollama_step(run.signed, context.options.flags)
        async with all_in_background(_background_tasks(context, run)):
            await context.stop.wait()
        node.reporter.stopping = True
        if not context.control.must_stop:  # Otherwise the controller has said why, as for a pause.
            logger.info("leaving", extra=ESSENTIAL)


async def _on_the_network(context: NodeContext, run: RunContext, host: Host) -> None:
    """Serves the peer API and looks for members, for as long as this host lives."""
    shell = run.node.shell
    server = run.node.application(NodeContent(run.signed.pack(), shell))
    add_files(server, run.provisioner.store.served, context.traffic)
    run.learning.workload.add_routes(server)
    async with host.serving(server):
        await run.node.discover(host)


def _follow_shards(provisioner: Provisioner, event: LearnerEvent) -> None:
    if isinstance(event, ShardOpened) and provisioner.shards:
        provisioner.shards.on_opened(event.index)


def _show_learning(status: StatusBuilder, learning: Learning, fetch: ResultFetch) -> None:
    """Adds the learner's work to the status, and the results of the run and on own data."""
    status.result = fetch.summary
    status.remaining = fetch.remaining
    result = learning.result
    if result is None:
        status.meters = learning.report.meters
        return
    status.meters = lambda: result.meters() or learning.report.meters()
    status.results = result.rows
    status.general = result.general
    status.remaining = lambda: result.remaining() or fetch.remaining()
    status.final_report = result.report


def _background_tasks(
    context: NodeContext, run: RunContext
) -> dict[str, Coroutine[None, None, None]]:
    """Returns, by name, the work that only a member does, until it leaves."""
    shell = run.node.shell
    is_supervised = context.options.flags.supervisor_fd is not None
    background = {
        "uplink": report_uplink_capacity(shell, context.exchange, context.traffic, context.network),
        "the end": _until_finished(context, run),
        "the result": run.result.run(),
        "too late": _leave_if_too_late(context, partial(is_core_stranded, shell.node)),
        "fetches": show_fetches(shell.storage.replica, context.exchange, context.status.provision),
        "progress": (log_problems if is_supervised else show_progress)(context.status.build),
    }
    if run.rows:
        background["holding rows"] = _hold_rows(context, run, run.rows)
    elif run.provisioner.shards:
        background["fetching shards"] = run.provisioner.shards.run()
    return background


async def _hold_rows(context: NodeContext, run: RunContext, rows: OwnersRows) -> None:
    """Fetches shards until the run is over, deletes the rows, and restarts if the run resumes."""
    shell = run.node.shell
    shards = run.provisioner.shards
    async with in_background(shards.run(), "fetching shards") if shards else nullcontext():
        await rows.until_unneeded(shell)
    run.provisioner.give_up_rows()
    await rows.delete_until_resumed(shell)
    # A script reads its own data, and a restart would interrupt it.
    if not context.options.flags.attach or run.signed.spec.traits.rolls_out:
        await mark_undelivered(shell, False)
        await context.control.restart("the run resumes, so this node restarts to fetch its data")


async def _until_finished(context: NodeContext, run: RunContext) -> None:
    """Waits for the end of the run, and then stops the node unless it is meant to stay."""
    flags = context.options.flags
    # An attached script still has to receive the final model.
    stays = flags.stay or flags.attach
    leave = None if stays else context.stop.set

    def tell(words: str) -> None:
        is_final = run.node.shell.node.read.progress().is_final
        status = context.status.build()
        print_result(status, {})
        say(_last_words(words, status, flags, is_final))

    async def until_result() -> bool:
        if run.learning.result:
            await run.learning.result.until_evaluated()
        if not flags.attach:  # The script ends this node.
            await run.result.wait()
        return run.result.result is not None

    unit = run.signed.spec.traits.unit
    await leave_when_finished(run.node.shell, tell, leave, unit, until_result)
    context.control.note_finished()
    if stays and flags.ollama:  # Any other node first frees its memory; see `process.py`.
        await put_into_ollama(flags)


def _last_words(ending: str, status: Status, options: JoinOptions, is_final: bool) -> str:
    """Returns `ending`, which says how the run has ended, with the scores and the next step."""
    result = status.result
    scores = [result.comparison, result.earlier_model] if result else []
    # This node's own losses are of other examples, and would only confuse beside the run's.
    losses = [] if any(scores) else [f"this node ends with {each}" for each in losses_of(status)]
    lines = [*losses, ending]
    lines += sample_lines((), status.general, "", shutil.get_terminal_size().columns)
    lines += map(printable, [*filter(None, scores), *general_lines(status.general)])
    lines += result_lines(status.results)
    if is_final and not (result or options.attach):
        lines.append(NO_RESULT)
    if is_final and status.ollama and not status.ollama.is_automatic:
        lines.append(f"to get it into Ollama: {status.ollama.command}")
    return "\n".join(lines)


async def _leave_if_too_late(context: NodeContext, is_stranded: Callable[[], bool]) -> None:
    """Stops a node that cannot get the model of a finished run, unless it is meant to stay."""
    if context.options.flags.stay or context.options.flags.attach:
        return
    await until_too_late(is_stranded)
    with suppress(OSError):  # The terminal may be gone.
        say(TOO_LATE)
    context.control.note_finished()
    context.stop.set()
