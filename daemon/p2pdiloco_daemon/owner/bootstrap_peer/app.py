"""Builds the parts of the owner's node, which is the run's bootstrap peer, and runs them.

The parts start in this order, and stop in the reverse order:

    limits -> page -> network -> signing -> core, if it follows the merges -> peer API -> members

A new run prints its invites as soon as the network is up (`before_signing.py`), and a resumed one
once it serves.

The node admits members, serves the spec, the files and the genesis, and passes on the owner's
orders. It usually also follows the merges (`observer.py`), and only then can it evaluate and train.
The members file tells the owner's other commands who has joined. `train` passes a `Companion`,
which exports the model.
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.http.peer_api import GenesisContent, add_files, exchange_application
from p2pdiloco_bootstrap.libp2p.discovery import BOOTSTRAP_ROLE, Discovery
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic
from p2pdiloco_bootstrap.membership.gate import Gate, HeldRun
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.relay_urls import is_url
from p2pdiloco_daemon.limits.controller import Controller
from p2pdiloco_daemon.member.learning import Learning
from p2pdiloco_daemon.member.parts import LocalRequests, limited_network
from p2pdiloco_daemon.network.client import Exchange
from p2pdiloco_daemon.network.network import Network
from p2pdiloco_daemon.owner.bootstrap_peer import messages
from p2pdiloco_daemon.owner.bootstrap_peer.before_signing import (
    Invitation,
    Prepare,
    prepare_while_inviting,
)
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeer, BootstrapPeerOptions
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import read_members
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import (
    OWNER_NAME,
    UnsignedRun,
    mark_served,
)
from p2pdiloco_daemon.owner.bootstrap_peer.invite_addresses import InviteAddresses
from p2pdiloco_daemon.owner.bootstrap_peer.members.member_registry import MemberRegistry
from p2pdiloco_daemon.owner.bootstrap_peer.members.member_reports import MemberStages
from p2pdiloco_daemon.owner.bootstrap_peer.members_writer import MembersWriter
from p2pdiloco_daemon.owner.bootstrap_peer.network_limits import (
    keep_traffic_limit,
    relay_when_needed,
    wait_for_allowance,
    warn_of_uncapped_relaying,
)
from p2pdiloco_daemon.owner.bootstrap_peer.observer import Observer, running_observer
from p2pdiloco_daemon.owner.bootstrap_peer.order_delivery import (
    OrderWatcher,
    bootstrap_peer_gate,
    carry_orders,
)
from p2pdiloco_daemon.owner.bootstrap_peer.rendezvous_peer import keep_rendezvous
from p2pdiloco_daemon.status.app import listen_for_page, serving_page
from p2pdiloco_daemon.status.findings import Cause
from p2pdiloco_daemon.status.progress_line import print_progress
from p2pdiloco_daemon.storage.directories import STATUS_PORT
from p2pdiloco_daemon.storage.genesis_states import genesis_path
from p2pdiloco_daemon.storage.node_directory import PEER_KEY, NodeDirectory
from p2pdiloco_daemon.storage.page_file import note_page
from p2pdiloco_daemon.system.awake import keeping_awake
from p2pdiloco_daemon.system.processes.command import send_event
from p2pdiloco_daemon.system.sensors import this_machine
from p2pdiloco_daemon.system.signals import run_until, stop_signals
from p2pdiloco_daemon.system.terminal import Detail, is_brief
from p2pdiloco_daemon.system.waiting import all_in_background, in_background
from p2pdiloco_daemon.training.memory.resources import require_resources_to_follow
from p2pdiloco_daemon.training.reporting.status import StatusBuilder

_ONLY_SERVING = "Admitting members and serving the run's files, without following the merges."

Companion = Callable[[BootstrapPeer, Observer, MembersWriter], Coroutine[None, None, None]]
"""Work that starts once the bootstrap peer is serving. The peer stops when the work returns."""

ABSENT_S = 120.0
"""A lingering peer waits this long for a member that falls silent without a goodbye."""
LINGER_POLL_S = 0.2


async def run_bootstrap_peer(
    options: BootstrapPeerOptions, prepare: Prepare, companion: Companion | None = None
) -> None:
    """Runs the bootstrap peer until a stop signal. Raises NetworkError if p2pd keeps dying."""
    # The supervisor is the process that started this peer. Its end stops the peer, except with
    # `outlasts`, where `_linger` watches it instead.
    with stop_signals(None if options.outlasts else options.flags.supervisor_fd) as stop:
        try:
            await run_until(stop, _serve(options, prepare, stop, companion))
        finally:
            await options.preloader.end()


async def _serve(
    options: BootstrapPeerOptions,
    prepare: Prepare,
    stop: asyncio.Event,
    companion: Companion | None,
) -> None:
    """Builds the parts, and serves until cancelled or until the network has failed for good.

    Setting `stop` makes the caller cancel this. `ended` is set by the network when it gives up.
    """
    ended = asyncio.Event()
    async with (
        _bootstrap_peer(options, ended) as peer,
        in_background(print_progress(peer.status.build), "events"),
    ):
        await run_until(ended, _serve_run(peer, prepare, stop, companion))


async def _serve_run(
    peer: BootstrapPeer, prepare: Prepare, stop: asyncio.Event, companion: Companion | None
) -> None:
    """Has the run signed if it is new, and then builds and runs the parts that need its spec."""
    addresses = InviteAddresses(peer)
    printed = None
    if isinstance(peer.options.run, UnsignedRun):
        options, printed = await prepare_while_inviting(peer, addresses, prepare)
    else:
        options = await prepare(peer.options, None)
    await asyncio.to_thread(mark_served, options.directory)
    peer = _in_signed_run(peer, options)
    addresses.peer = peer
    async with AsyncExitStack() as stack:
        reason = _why_not_following(options)
        if reason and options.exports:
            raise UserError(
                f"this machine can neither train in the run nor follow it: {reason}. "
                "`p2pdiloco bootstrap` serves the run to others"
            )
        observer = None
        if reason:
            peer.status.provision.stage = Cause.FOLLOWING, _ONLY_SERVING
            duties = messages.not_following(reason)
            if options.signed.spec.keeps_roster:
                duties.append(
                    "warning: new members are not waited for, and add nothing to an epoch"
                )
        else:
            observer = await stack.enter_async_context(running_observer(peer))
            duties = messages.following(options, *observer.evaluating.obstacles)
        obstacle, no_room = observer.evaluating.obstacles if observer else (reason, None)
        duties += await asyncio.to_thread(messages.evaluation_warnings, options, obstacle, no_room)
        # The network runs this work again on each new host, as after a crash of p2pd.
        work = partial(_on_the_network, peer, observer, addresses)
        await stack.enter_async_context(peer.network.working(work))
        if options.outlasts:
            lingering = in_background(_linger(options, observer, stop), "lingering")
            await stack.enter_async_context(lingering)
        stack.callback(_warn_of_dependents, peer)
        bound_companion = partial(companion, peer, observer) if companion and observer else None
        await _attend(peer, observer, duties, addresses, printed, bound_companion, stop)


def _in_signed_run(peer: BootstrapPeer, options: BootstrapPeerOptions) -> BootstrapPeer:
    """Names the signed run to members and on the page, and returns the parts that train in it."""
    signed = options.signed
    peer.gate.hold(HeldRun(signed.run_id, signed.generation))
    peer.status.spec = signed.spec
    peer.status.run_id = signed.run_id
    peer.status.sentence = "Starting."
    learning = Learning(peer, options.learner, signed) if options.learner else None
    return replace(peer, options=options, learning=learning)


async def _linger(
    options: BootstrapPeerOptions, observer: Observer | None, stop: asyncio.Event
) -> None:
    """Stops the peer once the script that has started it and the last member are gone.

    If it stopped with the script, whatever the members learn later would never reach the owner.
    """
    supervisor_fd = options.flags.supervisor_fd
    assert supervisor_fd is not None
    loop = asyncio.get_running_loop()
    is_gone = asyncio.Event()
    loop.add_reader(supervisor_fd, is_gone.set)
    try:
        await is_gone.wait()
    finally:
        loop.remove_reader(supervisor_fd)
    # The goodbye of the script's node may still be in the inbox.
    await asyncio.sleep(LINGER_POLL_S)
    if _has_members(observer):
        send_event("staying")
        with suppress(OSError):
            options.say("this peer stays until the last member has left")
    while _has_members(observer):  # noqa: ASYNC110 (the core has no event for it)
        await asyncio.sleep(LINGER_POLL_S)
    stop.set()


def _has_members(observer: Observer | None) -> bool:
    members = observer.shell.node.read.members() if observer else ()
    return any(each.overdue_s <= ABSENT_S and not each.has_left for each in members)


async def _attend(
    peer: BootstrapPeer,
    observer: Observer | None,
    duties: list[str],
    addresses: InviteAddresses,
    printed: Invitation | None,
    companion: Callable[[MembersWriter], Coroutine[None, None, None]] | None,
    stop: asyncio.Event,
) -> None:
    """Prints the welcome, and then attends to the owner's commands.

    `duties` are the lines of the welcome that say what this peer does. It also has the invites,
    unless they were `printed` before the run was signed.
    """
    members = MembersWriter(peer, observer)
    if observer:
        observer.conclusion.refresh_members = members.write
    orders = OrderWatcher(peer, observer)
    audience = printed.audience if printed else await addresses.first_audience()
    invites = printed.invites if printed else await addresses.invites(audience)
    unprinted = None if printed else invites
    await members.write()  # The invites must exist by now, to be listed as unused.
    # The write has signed the first roster. Without it, a node would not wait for invited members.
    await orders.poll()
    for invite in invites.values():
        send_event("invite", invite)
    peer.options.say(Detail(messages.welcome(peer.options, unprinted, audience, duties)))
    if is_brief():
        peer.options.say(messages.brief_welcome(peer.options, unprinted, audience, duties))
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
        require_resources_to_follow(options.signed.spec, options.directory, options.preloader.free)
    except UserError as error:
        return str(error)
    return None


@asynccontextmanager
async def _bootstrap_peer(
    options: BootstrapPeerOptions, ended: asyncio.Event
) -> AsyncIterator[BootstrapPeer]:
    """Starts the page and the network, and yields the parts that need no signed run."""
    run = options.run
    directory = options.directory
    node_dir = NodeDirectory(directory, run.membership_id, run.owner, bootstraps=())
    identity = Identity.load_or_create(directory / PEER_KEY)
    control = Controller(directory, options.limits, this_machine())
    status = StatusBuilder(
        node_dir,
        identity.peer_id,
        OWNER_NAME,
        is_owner=True,
        pause=lambda: control.traffic_pause,
        control=lambda: control.status,
    )
    learner = options.learner
    requests = LocalRequests(expects_worker=bool(learner and learner.compute.worker(run.spec)))
    registry = MemberRegistry(read_members(directory))
    orders = options.owner_files.orders()
    gate = bootstrap_peer_gate(options.owner_files, options.owner, orders)
    host_options = _host_options(options, node_dir, gate, status.traffic)
    async with (
        control.watching(),
        _serving_page(options, status, control, requests),
        _limited_network(options, host_options, status, control, ended) as network,
    ):
        yield BootstrapPeer(
            node_dir=node_dir,
            identity=identity,
            network=network,
            exchange=Exchange(network.session, status.traffic),
            traffic=status.traffic,
            status=status,
            orders=orders,
            gate=gate,
            control=control,
            requests=requests,
            options=options,
            registry=registry,
            stages=MemberStages(registry, unit=run.spec.traits.unit),
            learning=None,
        )


def _host_options(
    options: BootstrapPeerOptions, node_dir: NodeDirectory, gate: Gate, traffic: Traffic
) -> HostOptions:
    host = options.flags.listen
    port = options.flags.port or node_dir.listen_port(host)  # Invites name it, so it is kept.
    return HostOptions(
        identity_path=options.directory / PEER_KEY,
        listen=(host, port),
        reachability="public",
        announced=options.announced,
        upnp=not options.flags.no_upnp,
        relays=tuple(address for ticket in options.relays for address in ticket.addresses),
        tunnel_relays=options.meeting.names,
        tunnel="on",  # `choose_relays` has already allowed for loopback and --no-upnp.
        gate=gate,
        round_trips=traffic.round_trips,
    )


@asynccontextmanager
async def _limited_network(
    options: BootstrapPeerOptions,
    host_options: HostOptions,
    status: StatusBuilder,
    control: Controller,
    ended: asyncio.Event,
) -> AsyncIterator[Network]:
    """Runs the network within the owner's limits, which apply from the first byte on."""
    await wait_for_allowance(control)
    must_relay = not (options.relays or any(map(is_url, options.meeting.names)))
    opening = limited_network(lambda: host_options, control, status, ended.set, must_relay)
    async with opening as network:
        background = {
            "traffic limit": keep_traffic_limit(control, network),
            "uncapped relaying": warn_of_uncapped_relaying(control, network),
            "need for a relay": relay_when_needed(network),
            "rendezvous": keep_rendezvous(options),
        }
        async with all_in_background(background):
            yield network


@asynccontextmanager
async def _serving_page(
    options: BootstrapPeerOptions,
    status: StatusBuilder,
    control: Controller,
    requests: LocalRequests,
) -> AsyncIterator[None]:
    """Serves the status page during the block, and prints its address.

    Programs look for OpenAI's API on a member's default port, so a node that generates text answers
    there too, if that port is free and the owner has named none.
    """
    directory = options.directory
    async with AsyncExitStack() as stack:
        listeners = [stack.enter_context(_listen_on_first_free(options.status_ports))]
        if requests.completions.expects_worker and options.flags.status_port is None:
            with suppress(UserError):
                listeners.append(stack.enter_context(listen_for_page(STATUS_PORT)))
        page = await asyncio.to_thread(note_page, directory, listeners[0].getsockname()[1])
        status.page_url = page.url
        # The directory stays locked after the port is free for others to take.
        stack.push_async_callback(asyncio.to_thread, note_page, directory, 0)
        for listener in listeners:
            app = requests.page(status.build, page.token, control.act)
            await stack.enter_async_context(serving_page(app, listener))
        # A supervisor keeps the output in a log, which must not hold the token.
        url = page.url_with_token if options.flags.supervisor_fd is None else page.url
        options.say(f"the status page is at {url}")
        yield


def _listen_on_first_free(ports: tuple[int, ...]) -> socket.socket:
    *preferred, last = ports
    for port in preferred:
        with suppress(UserError):  # the printed address names the port that was taken instead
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
            await observer.node.discover(host)
        else:
            await _stay_announced(peer, host)


async def _stay_announced(peer: BootstrapPeer, host: Host) -> None:
    """Announces a peer that has no observer, and delivers the owner's orders in its place."""
    discovery = Discovery(host, peer.node_dir.membership_id)
    host.consult(discovery)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(discovery.keep_announced((BOOTSTRAP_ROLE,)), name="announcing")
        tasks.create_task(carry_orders(peer, discovery, peer.orders), name="orders")
