"""Runs a finished node without a learner, to serve its model until the bootstrap peer has it."""

import asyncio
import logging
from contextlib import AsyncExitStack
from functools import partial

from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_daemon.limits.controller import Controller
from p2pdiloco_daemon.member.context import NodeContext, find_spec, node_context
from p2pdiloco_daemon.member.delivery_lease import deadline_words, lease_ended
from p2pdiloco_daemon.member.handover import InheritedFds
from p2pdiloco_daemon.member.into_ollama import ollama_step
from p2pdiloco_daemon.member.node_options import NodeOptions
from p2pdiloco_daemon.member.own_result import stored_result
from p2pdiloco_daemon.member.owners_rows import OwnersRows, is_over
from p2pdiloco_daemon.member.result_fetch import ResultFetch
from p2pdiloco_daemon.member.stage_reports import reporting_result
from p2pdiloco_daemon.status.progress_line import print_result
from p2pdiloco_daemon.system.signals import run_until, stop_signals
from p2pdiloco_daemon.system.terminal import ESSENTIAL
from p2pdiloco_daemon.system.waiting import first_of
from p2pdiloco_daemon.training.assembly import OpenNode, open_node, open_storage
from p2pdiloco_daemon.training.memory.resources import write_cache_to_follow
from p2pdiloco_daemon.training.shell.finish import deliver
from p2pdiloco_daemon.training.shell.node_content import NodeContent

SERVING = (
    "this node has finished, but the run's owner was not seen with its model; it stays, without "
    "training, until it and the owner's machine agree on the final model or {}"
)

logger = logging.getLogger(__name__)


async def run_delivery(
    options: NodeOptions, inherited: InheritedFds, control: Controller, until: float | None = None
) -> bool:
    """Serves the model until it is delivered, the lease ends, or the node is stopped.

    `until` is the lease's deadline in Unix seconds; see `delivery_lease.py`. Returns whether the
    node should restart, because it is pausing or because the run has resumed.
    """
    with stop_signals(options.flags.supervisor_fd) as signalled:
        async with (
            control.watching(),
            node_context(options, inherited, control, signalled) as context,
        ):
            run_resumed = asyncio.Event()
            await run_until(context.stop, _serve(context, run_resumed, until))
            if not (run_resumed.is_set() or control.comes_back):
                control.note_finished()
    return (run_resumed.is_set() or control.comes_back) and not signalled.is_set()


async def _serve(context: NodeContext, run_resumed: asyncio.Event, until: float | None) -> None:
    """Runs the core until the delivery is over, and then stops the node."""
    signed = await find_spec(context)
    cache = await asyncio.to_thread(write_cache_to_follow, signed.spec, False)
    async with AsyncExitStack() as stack:
        directory = context.node_dir.directory
        writes = context.control.limits.write_bytes_per_day
        storage = stack.enter_context(open_storage(signed.spec, directory, cache, writes))
        opening = open_node(context, signed, storage, context.options.flags.credit)
        node = await stack.enter_async_context(opening)
        work = partial(_on_the_network, context, signed, node)
        await stack.enter_async_context(context.network.working(work))
        result = await stored_result(directory)
        if result and not context.options.flags.hide_result:
            await stack.enter_async_context(reporting_result(context, result))
        rows = await asyncio.to_thread(OwnersRows.held_in, directory, signed.spec)
        if rows:
            stack.push_async_callback(_delete_if_over, rows, node)
        await stack.enter_async_context(node.running())
        if rows:
            node.shell.start(_hold_rows(rows, node), "holding rows")
        node.shell.tell(
            SERVING.format(f"until {deadline_words(until)}" if until else "you press Ctrl-C"),
            is_essential=True,
        )
        fetch = ResultFetch(signed, node.shell)
        context.status.result = fetch.summary
        context.status.ollama = ollama_step(signed, context.options.flags)
        context.status.remaining = fetch.remaining
        await first_of(deliver(node.shell, fetch.wait), fetch.run(), lease_ended(directory, until))
        if not node.shell.node.read.progress().is_ending:
            logger.info("the run resumes, so this node starts anew to train", extra=ESSENTIAL)
            run_resumed.set()
        else:
            print_result(context.status.build(), {})
    context.stop.set()


async def _hold_rows(rows: OwnersRows, node: OpenNode) -> None:
    await rows.until_unneeded(node.shell)
    await rows.delete_until_resumed(node.shell)


async def _delete_if_over(rows: OwnersRows, node: OpenNode) -> None:
    if is_over(node.shell):
        await asyncio.to_thread(rows.delete)


async def _on_the_network(
    context: NodeContext, signed: SignedSpec, node: OpenNode, host: Host
) -> None:
    """Serves the peer API and looks for members, for as long as this host lives."""
    shell = node.shell
    async with host.serving(node.application(NodeContent(signed.pack(), shell))):
        await node.discover(host)
