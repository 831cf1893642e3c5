"""Builds the parts of a member that need no run spec, and then finds the spec.

These parts are the node's key, its status page and its network.
"""

import asyncio
import shlex
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from p2pdiloco.protocol.signed.orders import OrderLog
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic
from p2pdiloco_bootstrap.membership.gate import Gate, HeldRun
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.limits.controller import Controller
from p2pdiloco_daemon.member.current_spec import SpecSource, wait_for_spec
from p2pdiloco_daemon.member.following.node_chain import history_of
from p2pdiloco_daemon.member.following.run_watch import leave_if_given_up
from p2pdiloco_daemon.member.handover import InheritedFds
from p2pdiloco_daemon.member.next_run import take_spec
from p2pdiloco_daemon.member.node_options import NodeOptions
from p2pdiloco_daemon.member.parts import LocalRequests, NodeParts, limited_network
from p2pdiloco_daemon.member.provision.store import FileStore
from p2pdiloco_daemon.network.client import Exchange
from p2pdiloco_daemon.status.app import serving_page
from p2pdiloco_daemon.status.control import Control
from p2pdiloco_daemon.status.findings import Cause
from p2pdiloco_daemon.status.view import Status
from p2pdiloco_daemon.storage.admission import keeping_membership, open_gate
from p2pdiloco_daemon.storage.node_directory import NodeDirectory, open_directory
from p2pdiloco_daemon.storage.order_file import add_saved_orders, load_revocations
from p2pdiloco_daemon.system.waiting import first_of, in_background
from p2pdiloco_daemon.training.learner.supervision.listener import (
    ScriptListener,
    listening_for_scripts,
)
from p2pdiloco_daemon.training.reporting.status import StatusBuilder

_DROPS_MERGES = (
    "The disk is full, so the node drops any merges that it could not save, and an export from "
    "here may give an older model. When the disk has room and the node starts again, it fetches "
    "them from a peer that still has them."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeContext(NodeParts):
    """The parts of a node that exist before it knows its run."""

    options: NodeOptions
    specs: SpecSource
    store: FileStore
    scripts: ScriptListener | None
    """Accepts a user's script. It is None if this node starts a learner of its own."""
    stop: asyncio.Event
    """Set when the node is to save and say goodbye, for whatever reason."""


@asynccontextmanager
async def node_context(
    options: NodeOptions, inherited: InheritedFds, control: Controller, signalled: asyncio.Event
) -> AsyncIterator[NodeContext]:
    """Starts the status page and the network, and keeps them running during the block."""
    async with AsyncExitStack() as stack:
        stop = await stack.enter_async_context(_stopping(control, signalled))
        node_dir = open_directory(options.directory, None)
        node_dir = replace(node_dir, bootstraps=(*node_dir.bootstraps, *options.flags.via))
        identity = Identity.load_or_create(node_dir.identity_path)
        orders = load_revocations(node_dir.directory, node_dir.membership_id, node_dir.owner)
        gate = open_gate(node_dir, identity, None, orders)
        saved = await asyncio.to_thread(node_dir.spec)
        if saved:
            _enter_run(saved, gate, orders, node_dir)
        await stack.enter_async_context(keeping_membership(gate, node_dir.directory, stop.set))
        name = control.state.record.name
        status = await asyncio.to_thread(StatusBuilder.of_member, node_dir, identity.peer_id, name)
        if options.flags.follow:
            status.follows = await asyncio.to_thread(history_of, node_dir.directory, name)
        traffic = status.traffic
        requests = LocalRequests(expects_worker=options.compute.serve)

        def goes_on() -> bool:
            follows = options.flags.follow and not control.has_left
            return (control.comes_back or follows) and not signalled.is_set()

        page = requests.page(
            lambda: control.shown(status.build()),
            inherited.page.token,
            partial(act_and_warn, control, status.build),
            goes_on,
        )
        status.page_url = await stack.enter_async_context(serving_page(page, inherited.listener))
        url = inherited.page.url_with_token
        scripts = ScriptListener(status.summary, url) if options.compute.attach else None
        if scripts:
            await stack.enter_async_context(listening_for_scripts(node_dir.directory, scripts))
        host_options = partial(_host_options, options, node_dir, gate, traffic)
        opening = limited_network(host_options, control, status, on_end=stop.set)
        network = await stack.enter_async_context(opening)
        network.new_key_advice = new_key_advice(node_dir.directory)
        exchange = Exchange(network.session, traffic)
        specs = SpecSource(node_dir, gate, network, exchange)
        await stack.enter_async_context(specs.watching(stop.set))
        context = NodeContext(
            options=options,
            control=control,
            node_dir=node_dir,
            identity=identity,
            orders=orders,
            gate=gate,
            network=network,
            exchange=exchange,
            specs=specs,
            store=FileStore(RunFiles.in_directory(node_dir.directory).root, status.provision),
            traffic=traffic,
            status=status,
            requests=requests,
            scripts=scripts,
            stop=stop,
        )
        if options.flags.follow:
            watching = leave_if_given_up(context, options.flags, stop)
            await stack.enter_async_context(in_background(watching, "the owner's other runs"))
        yield context


async def find_spec(context: NodeContext) -> SignedSpec:
    """Reads the spec from the directory, or else asks peers until one has it."""
    node_dir = context.node_dir
    status = context.status
    saved = node_dir.spec()
    if saved:
        return saved
    signed = await wait_for_spec(context, context.specs, context.store)
    await asyncio.to_thread(take_spec, node_dir, signed)
    _enter_run(signed, context.gate, context.orders, node_dir)
    status.spec = signed.spec
    status.run_id = signed.run_id
    return signed


def new_key_advice(directory: Path) -> str:
    """Returns the advice for a node that has stopped because a copy uses its key."""
    options = f"--new-key --dir {shlex.quote(str(directory.absolute()))}"
    return f"To train on both, run this with your invite: p2pdiloco join INVITE {options}"


def _enter_run(signed: SignedSpec, gate: Gate, orders: OrderLog, node_dir: NodeDirectory) -> None:
    """Names the run to other peers, and adds its saved orders to the revocations."""
    gate.hold(HeldRun(signed.run_id, signed.generation))
    add_saved_orders(orders, node_dir.directory)


async def act_and_warn(
    controller: Controller,
    read_status: Callable[[], Status],
    action: str,
    fields: Mapping[str, object],
) -> Control:
    """Carries out a request like `Controller.act`.

    If the node now stops while it holds a model on a full disk, the answer's `problem` says so.
    The node logs that too, but `pause` and `leave` run in another terminal.
    """
    answer = await controller.act(action, fields)
    if not controller.must_stop:
        return answer
    status = read_status()
    is_disk_full = any(finding.cause is Cause.DISK_FULL for finding in status.findings)
    if not (is_disk_full and status.fragments):
        return answer
    problem = f"{_DROPS_MERGES} {answer.problem}" if answer.problem else _DROPS_MERGES
    return replace(answer, problem=problem)


@asynccontextmanager
async def _stopping(control: Controller, signalled: asyncio.Event) -> AsyncIterator[asyncio.Event]:
    """Yields an event that is set on a signal, or when the controller stops the node.

    The event is separate from `signalled`. Otherwise a first Ctrl-C, pressed while the node says
    goodbye for a pause, would count as the second and stop the node at once.
    """
    stop = asyncio.Event()

    async def relay() -> None:
        await first_of(signalled.wait(), control.until(lambda: control.must_stop))
        stop.set()

    async with in_background(relay(), "reasons to stop"):
        try:
            yield stop
        finally:
            control.is_signalled = signalled.is_set()


def _host_options(
    options: NodeOptions, node_dir: NodeDirectory, gate: Gate, traffic: Traffic
) -> HostOptions:
    """Returns the options of the libp2p host.

    If the user chose no port, the last one is reused, because peers look for this node there.
    """
    host, port = options.flags.listen
    if port == 0:
        port = node_dir.listen_port(host)
    return HostOptions(
        identity_path=node_dir.identity_path,
        listen=(host, port),
        bootstraps=node_dir.bootstraps,
        contacts=node_dir.contacts,
        announced=options.announced,
        upnp=not options.flags.no_upnp,
        tunnel_relays=node_dir.relays,
        tunnel=options.flags.tunnel,
        gate=gate,
        round_trips=traffic.round_trips,
    )
