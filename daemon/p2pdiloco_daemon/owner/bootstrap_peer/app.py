"""Builds the parts of the bootstrap peer and runs them.

The parts start in this order, and stop in the reverse order:

    network -> page and observer, if it follows the merges -> peer API -> members file -> invite

The bootstrap peer is the owner's peer. It admits members, serves the spec, the files and the
genesis, and passes on the owner's orders. It usually also follows the merges, as a node without a
learner (`observer.py`). Only then does it have a status page and evaluate the model.

The members file tells the owner's other commands who has joined. `train` passes a `Companion`,
which runs the owner's own node and the export.
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.http.app import BOOTSTRAP_ROLE, PEER_KEY, GenesisContent
from p2pdiloco_bootstrap.http.peer_api import add_files, exchange_application
from p2pdiloco_bootstrap.libp2p.discovery import Discovery
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.relay_urls import is_url
from p2pdiloco_daemon.network.client import Exchange
from p2pdiloco_daemon.network.network import Network, running_network
from p2pdiloco_daemon.owner.bootstrap_peer import messages
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeer, BootstrapPeerOptions
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluation_warnings import evaluation_warnings
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import read_members
from p2pdiloco_daemon.owner.bootstrap_peer.invite_addresses import InviteAddresses
from p2pdiloco_daemon.owner.bootstrap_peer.limiter import Limiter
from p2pdiloco_daemon.owner.bootstrap_peer.linger import linger
from p2pdiloco_daemon.owner.bootstrap_peer.members.member_registry import MemberRegistry
from p2pdiloco_daemon.owner.bootstrap_peer.members.member_stages import MemberStages
from p2pdiloco_daemon.owner.bootstrap_peer.members_writer import MembersWriter
from p2pdiloco_daemon.owner.bootstrap_peer.observer import Observer, running_observer
from p2pdiloco_daemon.owner.bootstrap_peer.orders.order_delivery import (
    bootstrap_peer_gate,
    carry_orders,
)
from p2pdiloco_daemon.owner.bootstrap_peer.orders.order_watcher import OrderWatcher
from p2pdiloco_daemon.owner.bootstrap_peer.own_control import OwnControl
from p2pdiloco_daemon.status.app import build_app, listen_for_page, serving_page
from p2pdiloco_daemon.storage.directories import limits_directory
from p2pdiloco_daemon.storage.genesis_states import genesis_path
from p2pdiloco_daemon.storage.node_directory import NodeDirectory
from p2pdiloco_daemon.storage.page_file import Page, note_page
from p2pdiloco_daemon.system.awake import keeping_awake
from p2pdiloco_daemon.system.processes.command import send_event
from p2pdiloco_daemon.system.signals import run_until, stop_signals
from p2pdiloco_daemon.system.terminal import Detail, is_brief
from p2pdiloco_daemon.system.waiting import in_background
from p2pdiloco_daemon.training.memory.resources import require_resources_to_follow
from p2pdiloco_daemon.training.reporting.status import StatusBuilder
from p2pdiloco_daemon.training.rl.openai.routes import forward
from p2pdiloco_daemon.training.sibling import SiblingLink

Companion = Callable[[BootstrapPeer, Observer | None, MembersWriter], Coroutine[None, None, None]]
"""Work that starts once the bootstrap peer is serving. The peer stops when the work returns."""


async def run_bootstrap_peer(
    options: BootstrapPeerOptions, companion: Companion | None = None
) -> None:
    """Runs the bootstrap peer until a stop signal. Raises NetworkError if p2pd keeps dying."""
    # The supervisor is the process that started this peer. Its end stops the peer, except with
    # `outlasts`, where `_lingering` watches it instead.
    with stop_signals(None if options.outlasts else options.flags.supervisor_fd) as stop:
        await run_until(stop, _serve(options, stop, companion))


async def _serve(
    options: BootstrapPeerOptions, stop: asyncio.Event, companion: Companion | None
) -> None:
    """Builds the parts, and serves until cancelled or until the network has failed for good.

    Setting `stop` makes the caller cancel this. `ended` is set by the network when it gives up.
    """
    ended = asyncio.Event()
    async with AsyncExitStack() as stack:
        reason = _why_not_following(options)
        observer = None
        peer = await stack.enter_async_context(_bootstrap_peer(options, ended))
        if reason and options.time_limit:
            raise UserError(
                f"--until needs a peer that follows the run, and this one cannot: {reason}; "
                "--forget until takes the deadline back"
            )
        if reason:
            duties = messages.not_following(reason)
            if options.signed.spec.keeps_roster:
                duties.append(
                    "warning: new members are not waited for, and add nothing to an epoch"
                )
        else:
            page = await _open_page(peer, stack, lambda: observer)
            peer.status.page_url = page.url
            # A supervisor keeps the output in a log, which must not hold the token.
            page_url = page.url_with_token if options.flags.supervisor_fd is None else page.url
            observer = await stack.enter_async_context(running_observer(peer))
            duties = messages.following(options, page_url, *observer.evaluating.obstacles)
        obstacle, no_room = observer.evaluating.obstacles if observer else (reason, None)
        duties += await asyncio.to_thread(evaluation_warnings, options, obstacle, no_room)
        addresses = InviteAddresses(peer)
        # The network runs this work again on each new host, as after a crash of p2pd.
        work = partial(_on_the_network, peer, observer, addresses)
        await stack.enter_async_context(peer.network.working(work))
        if options.outlasts:
            await stack.enter_async_context(_lingering(options, observer, stop))
        stack.callback(_warn_of_dependents, peer)
        bound_companion = companion and partial(companion, peer, observer)
        await run_until(ended, _attend(peer, observer, duties, addresses, bound_companion, stop))


@asynccontextmanager
async def _lingering(
    options: BootstrapPeerOptions, observer: Observer | None, stop: asyncio.Event
) -> AsyncIterator[None]:
    """Runs `linger` in the background, which stops the peer after the last member has left."""
    assert options.flags.supervisor_fd is not None
    node = observer.shell.node if observer else None
    work = linger(options.flags.supervisor_fd, node, options.say, stop.set)
    async with asyncio.TaskGroup() as tasks:
        staying = tasks.create_task(work, name="lingering")
        yield
        staying.cancel()


async def _attend(
    peer: BootstrapPeer,
    observer: Observer | None,
    duties: list[str],
    addresses: InviteAddresses,
    companion: Callable[[MembersWriter], Coroutine[None, None, None]] | None,
    stop: asyncio.Event,
) -> None:
    """Prints the welcome with the invites, and then attends to the owner's commands.

    `duties` are the lines of the welcome that say what this peer does.
    """
    members = MembersWriter(peer, observer)
    orders = OrderWatcher(peer, observer)
    audience = await addresses.first_audience()  # The audience says who can reach this peer.
    invites = await addresses.invites(audience)
    await members.write()  # The invites must exist by now, to be listed as unused.
    # The write has signed the first roster. Without it, a node would not wait for invited members.
    await orders.poll()
    for invite in invites.values():
        send_event("invite", invite)
    peer.options.say(Detail(messages.welcome(peer.options, invites, audience, duties)))
    if is_brief():
        peer.options.say(messages.brief_welcome(peer.options, invites, audience, duties))
    try:
        async with keeping_awake("Serving a run"), asyncio.TaskGroup() as tasks:
            if invites:
                tasks.create_task(addresses.tell_of_changes(audience), name="new invites")
            tasks.create_task(addresses.renew_when_late(invites), name="unused invites")
            tasks.create_task(members.run(orders.poll), name="orders and members")
            if companion:
                await companion(members)
                stop.set()
    finally:
        await addresses.renew_unused(invites)  # The members file has just had its last write.


def _warn_of_dependents(peer: BootstrapPeer) -> None:
    """Warns the owner if members need this peer as their relay, since it is about to stop."""
    count = peer.network.num_dependents()
    if count:
        with suppress(OSError):  # the terminal is gone
            peer.options.say(messages.leaving_dependents(count))


def _why_not_following(options: BootstrapPeerOptions) -> str | None:
    """Returns why this peer cannot or should not follow the merges, or None if it does."""
    if options.flags.no_follow:
        return "it was started with --no-follow"
    try:
        require_resources_to_follow(options.signed.spec, options.directory)
    except UserError as error:
        return str(error)
    return None


@asynccontextmanager
async def _bootstrap_peer(
    options: BootstrapPeerOptions, ended: asyncio.Event
) -> AsyncIterator[BootstrapPeer]:
    """Starts the network, and yields the parts that every bootstrap peer has."""
    signed = options.signed
    directory = options.directory
    node_dir = NodeDirectory(directory, signed.membership_id, signed.owner, bootstraps=())
    identity = Identity.load_or_create(directory / PEER_KEY)
    status = StatusBuilder(
        node_dir, identity.peer_id, is_observer=True, spec=signed.spec, run_id=signed.run_id
    )
    registry = MemberRegistry(read_members(directory))
    orders = options.owner_files.orders()
    gate = bootstrap_peer_gate(options.owner_files, options.owner, orders)
    host = options.flags.listen
    port = options.flags.port or node_dir.listen_port(host)  # Invites name it, so it is kept.
    host_options = HostOptions(
        identity_path=directory / PEER_KEY,
        listen=(host, port),
        reachability="public",
        announced=options.announced,
        upnp=not options.flags.no_upnp,
        relays=tuple(address for ticket in options.relays for address in ticket.addresses),
        tunnel_relays=options.meeting.names,
        tunnel="on",  # `choose_relays` has already allowed for loopback and --no-upnp.
        gate=gate,
        round_trips=status.traffic.round_trips,
    )
    limiter = Limiter(limits_directory(directory, signed.membership_id))
    status.pause = lambda: limiter.pause
    async with _limited_network(options, host_options, status, limiter, ended) as network:
        status.network = network
        yield BootstrapPeer(
            options=options,
            node_dir=node_dir,
            identity=identity,
            network=network,
            exchange=Exchange(network.session, status.traffic),
            traffic=status.traffic,
            status=status,
            registry=registry,
            limiter=limiter,
            stages=MemberStages(registry, unit=options.signed.spec.traits.unit),
            orders=orders,
            gate=gate,
        )


@asynccontextmanager
async def _limited_network(
    options: BootstrapPeerOptions,
    host_options: HostOptions,
    status: StatusBuilder,
    limiter: Limiter,
    ended: asyncio.Event,
) -> AsyncIterator[Network]:
    """Runs the network within the owner's limits, which apply from the first byte on."""
    await limiter.wait_for_allowance()
    has_other_relays = options.relays or any(map(is_url, options.meeting.names))
    async with AsyncExitStack() as stack:
        if options.node_directory:
            throttle = status.traffic.throttle
            link = SiblingLink(options.node_directory, status.peer_id, throttle, limiter.is_shared)
            await stack.enter_async_context(in_background(link.keep_connected(), "sibling"))
        network = await stack.enter_async_context(
            running_network(
                lambda: host_options,
                on_end=ended.set,
                traffic=status.traffic,
                upload_cap=limiter.limits.upload_bytes_per_s,
                is_traffic_limited=limiter.limits.traffic is not None,
                must_relay=not has_other_relays,
            )
        )
        await stack.enter_async_context(limiter.limiting(network))
        yield network


async def _open_page(
    peer: BootstrapPeer, stack: AsyncExitStack, observer: Callable[[], Observer | None]
) -> Page:
    """Serves the status page until `stack` closes.

    `observer` is a getter, because the page opens before the observer starts.
    """

    def node_url() -> str | None:
        running = observer()
        return running.own.last_report.page_url if running else None

    # `exports` means that this is `train`, whose page forwards OpenAI's API to the owner's node.
    complete = partial(forward, node_url) if peer.options.exports else None
    act = None
    if peer.options.starts_node and peer.options.node_directory:
        own = OwnControl(peer.options.node_directory)
        await stack.enter_async_context(in_background(own.watch(), "the node's pause"))
        peer.status.own_control = lambda: own.control
        act = own.act
    directory = peer.options.directory
    listener = stack.enter_context(_listen_on_first_free(peer.options.status_ports))
    page = await asyncio.to_thread(note_page, directory, listener.getsockname()[1])
    # The directory stays locked after the port is free for others to take.
    stack.push_async_callback(asyncio.to_thread, note_page, directory, 0)
    app = build_app(peer.status.build, page.token, complete=complete, act=act)
    await stack.enter_async_context(serving_page(app, listener))
    return page


def _listen_on_first_free(ports: tuple[int, ...]) -> socket.socket:
    *preferred, last = ports
    for port in preferred:
        with suppress(UserError):  # the welcome names the port that was taken instead
            return listen_for_page(port)
    return listen_for_page(last)


async def _on_the_network(
    peer: BootstrapPeer, observer: Observer | None, addresses: InviteAddresses, host: Host
) -> None:
    """Serves the peer API and announces this peer in the DHT, for as long as `host` lives."""
    options = peer.options
    signed = peer.options.signed
    paths = {p: genesis_path(options.directory, p) for p in range(signed.spec.sync.num_fragments)}
    genesis = GenesisContent(signed, paths)
    app = observer.application(genesis) if observer else exchange_application(genesis, peer.traffic)
    add_files(app, options.files, peer.traffic)
    peer.stages.add_route(app)
    async with host.serving(app), asyncio.TaskGroup() as tasks:
        peer.registry.update_run(peer=host.peer_id)
        tasks.create_task(addresses.keep(host), name="invite addresses")
        if observer:
            await observer.discover(host)
        else:
            await _stay_announced(peer, host)


async def _stay_announced(peer: BootstrapPeer, host: Host) -> None:
    """Announces a peer that has no observer, and delivers the owner's orders in its place."""
    discovery = Discovery(host, peer.node_dir.membership_id)
    host.consult(discovery)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(discovery.keep_announced((BOOTSTRAP_ROLE,)), name="announcing")
        tasks.create_task(carry_orders(peer, discovery, peer.orders), name="orders")
