"""Keeps the node on the network, by starting a new host whenever its p2pd exits or hangs.

A `Host` lives only as long as its p2pd process. Training continues during a restart. To its peers,
the node looks partitioned for a few seconds, and the protocol repeats what matters. `member/app.py`
supplies the `work` that runs on each host.

p2pd can neither cap what it relays nor stop relaying. It is therefore also replaced when an upload
or traffic limit begins or ends.

`Network` also answers the status's questions about the current host, and reacts to another process
with this node's key, a *twin* (`membership.key_use`). Of two such members, the later one stops.
"""

import asyncio
import logging
import shlex
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Any

from p2pdiloco.bandwidth.upload_cap import UPLOAD_CAP_MIN, body_rate
from p2pdiloco.errors import NetworkError, UserError
from p2pdiloco.installation import advice_to_update
from p2pdiloco.protocol.backoff import HEALTHY_S, Restarts
from p2pdiloco.protocol.wire import PROTOCOL_VERSION
from p2pdiloco_bootstrap.libp2p.host import Host, open_host
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_bootstrap.libp2p.nat.reach import PathKind, PeerPath
from p2pdiloco_bootstrap.libp2p.p2pd.control import Stream
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic
from p2pdiloco_bootstrap.libp2p.transport.streams import new_session
from p2pdiloco_bootstrap.membership.addresses import only_relayed, relays_in
from p2pdiloco_bootstrap.membership.gate import Gate
from p2pdiloco_bootstrap.membership.key_use import KeyUse, advice_on_twin
from p2pdiloco_daemon.network.audience import newcomers_audience
from p2pdiloco_daemon.system.terminal import ESSENTIAL, REPORTED_CAUSE

DEATHS_MAX = 8
"""The node gives up after this many consecutive early exits, which take at least half a minute."""

RESTART_S = (0.5, 8.0)
"""The first restart of p2pd is immediate, and further ones wait 1, 2, 4 and then 8 seconds."""

OFFLINE = "this peer is offline to keep its traffic limit"

KEY_IN_USE = "this node's key is in use on another machine, as happens when a directory is copied"

Work = Callable[[Host], Coroutine[Any, Any, None]]
"""A task that runs on a host, and is cancelled when the host ends."""

PROTOCOLS_POLL_S = 0.5

OWNER_MUST_UPDATE = (
    "the run's owner has an older version of p2pdiloco, and must update first; this machine keeps "
    "trying, and goes on by itself once the owner has started the run again"
)
_MEMBER_IS_NEWER = "a member has a newer version of p2pdiloco, and cannot train with this one; %s"


logger = logging.getLogger(__name__)


def reason_of(error: UserError | OSError) -> str:
    """Returns the error's message, or its type if it has none."""
    return str(error) or type(error).__name__


class Network:
    """The node's connection to its peers. `session` stays valid when the host is replaced."""

    def __init__(
        self,
        options: Callable[[], HostOptions],
        traffic: Traffic | None = None,
        must_relay: bool = False,
    ) -> None:
        """Prepares a network that `keep` runs. Without `traffic`, nothing is counted or capped.

        `options` is called anew for each host. With `must_relay`, the hosts relay even under a
        limit, because the members have no other way to each other.
        """
        self._traffic = traffic
        self._throttle = traffic.throttle if traffic else None
        self._is_traffic_limited = False
        self._must_relay = must_relay
        self._online = asyncio.Event()
        """Cleared while no host may run."""
        self._online.set()
        self.session = new_session(
            self._open_stream, self._on_silence, self._throttle, self._require_run
        )
        self.restarts = 0
        self.key_use = KeyUse()
        self.key_use.on_twin = self._on_twin
        self.new_key_advice: str | None = None
        """The advice on how a member gets a key of its own. If it is set, the later of two twins
        leaves the run. A bootstrap peer or a relay has none, and stays, because others depend on
        it."""
        self._must_give_way = False
        """Whether this node must stop, because its twin started first."""
        self._told_twin: bytes | None = None
        self._outage: str | None = None
        self.last_error: str | None = None
        self._options = options
        self._current: _HostSession | None = None
        self._gate: Gate | None = None
        """Checks the peers' certificates, and knows who has refused ours."""
        self._work: Work | None = None
        self._opened = asyncio.Event()
        """Set once the first host is up. From then on, a failed start is tried again."""
        self._is_closing = False
        """Ends `keep`, whose cancellation a library may swallow while a host starts or ends."""

    @property
    def host(self) -> Host | None:
        """The current host; None while p2pd restarts."""
        return self._current.host if self._current else None

    @property
    def problem(self) -> str | None:
        """Why no host is working just now, or None if one is."""
        if self.host and self.host.is_silent:
            return "p2pd does not answer, and is restarted if that lasts"
        return self._outage if self._online.is_set() else OFFLINE

    @property
    def has_twin(self) -> bool:
        """Whether another machine has just been proven to use this node's key."""
        return self.key_use.twin is not None

    @property
    def may_relay(self) -> bool:
        """Whether this node may relay for others. Under a limit, it does so only if it must."""
        is_limited = self._is_traffic_limited or (self._throttle and self._throttle.cap)
        return self._must_relay or not is_limited

    def cap_upload(self, bytes_per_s: float | None) -> None:
        """Caps everything that the node sends from now on. None lifts the cap."""
        assert self._traffic, "this network was made without a Traffic"
        # `not >=` also refuses NaN.
        if bytes_per_s is not None and not bytes_per_s >= UPLOAD_CAP_MIN:
            raise ValueError(f"a cap is at least {UPLOAD_CAP_MIN:.0f} bytes/s, got {bytes_per_s}")
        self._traffic.throttle.set_cap(bytes_per_s)
        self._traffic.uplink.allow(bytes_per_s and body_rate(bytes_per_s))
        self._replace_unfit_host()

    def set_traffic_limited(self, is_limited: bool) -> None:
        """Sets whether the node has a traffic limit.

        Such a node does not relay, because other members would then use up its allowance.
        """
        self._is_traffic_limited = is_limited
        self._replace_unfit_host()

    def require_relaying(self) -> None:
        """Makes the hosts relay from now on, even under a limit."""
        self._must_relay = True
        self._replace_unfit_host()

    def set_online(self, is_online: bool) -> None:
        """Ends the host with its tunnel, or lets the next one start."""
        if is_online:
            self._online.set()
        else:
            self._online.clear()
        self._replace_unfit_host()

    def total_bytes(self) -> int:
        """Returns the bytes sent and received on the wire since the start.

        The total never falls.
        """
        assert self._throttle, "this network was made without a Traffic"
        return self._throttle.sent_bytes + self._throttle.received_bytes

    def isolation_reason(self) -> str | None:
        """Returns why members refuse this node, or why no bootstrap peer is connected, or None."""
        if self._gate and self._gate.owners_protocol < PROTOCOL_VERSION:
            return OWNER_MUST_UPDATE
        if self._gate and self._gate.complaint:
            return self._gate.complaint
        bootstraps = self.host.bootstraps() if self.host else ()
        if not bootstraps or any(status.connected for status in bootstraps):
            return None
        return "; ".join(status.sentence() for status in bootstraps)

    def refusal(self) -> str | None:
        """Returns why a member refused this node in the last handshake, if one did."""
        return self._gate.complaint if self._gate else None

    def reach(self) -> str | None:
        """Returns a sentence on how other nodes reach this one, if that is known."""
        return self.host.reach() if self.host else None

    def tunnel_state(self) -> str | None:
        """Describes the tunnel, in a run that names relays."""
        return self.host.tunnel_state() if self.host else None

    def paths(self) -> Mapping[str, PeerPath]:
        """Returns how each peer is reached, or why it is not."""
        return self.host.paths() if self.host and not self.problem else {}

    def is_connected_to(self, peer: str) -> bool:
        path = self.paths().get(peer)
        return path is not None and path.kind is not PathKind.NONE

    def why_stays_relayed(self) -> str | None:
        """Returns the cause if this node depends on a free relay for all its tunnels."""
        return self.host.why_stays_relayed() if self.host else None

    def may_send_bulk(self, peer: str) -> bool:
        """Returns whether bulk data, such as a base model or a probe, may pass to or from this
        peer.

        See `Host.may_send_bulk`.
        """
        return self.host is None or self.host.may_send_bulk(peer)

    def num_dependents(self) -> int:
        """Counts the members that have no other relay, and so lose others when this peer stops."""
        return self.host.num_dependents if self.host else 0

    def addresses(self) -> Sequence[str]:
        """Returns the addresses that this node has announced last."""
        return self.host.last_addresses if self.host else ()

    def join_command(self) -> tuple[str, str] | None:
        """Returns the command that joins through this node, and who can use it, if it is known."""
        audience = newcomers_audience(self.host) if self.host else None
        if audience is None:
            return None
        options = " ".join(f"--via {shlex.quote(address)}" for address in audience.addresses)
        return f"p2pdiloco join INVITE {options}", audience.words

    def refusals(self) -> Mapping[str, int]:
        """Counts the requests of non-members, by reason."""
        return self._gate.refusals if self._gate else {}

    async def direct_peers(self) -> set[str]:
        """Returns the peers that are connected without a relay; none while p2pd is down."""
        return {peer for peer, relays in (await self.routes()).items() if not relays}

    async def routes(self) -> dict[str, tuple[str, ...]]:
        """Returns the relays through which each peer is connected, and none for a direct one."""
        try:
            connected = await self.host.connections() if self.host else {}
        except OSError:
            return {}
        relayed = only_relayed(connected)
        return {peer: relays_in(relayed.get(peer, ())) for peer in connected}

    @asynccontextmanager
    async def working(self, work: Work) -> AsyncIterator[None]:
        """Runs `work` on the current host during the block, and again on each host that replaces
        it."""
        assert self._work is None, "one work at a time"
        self._work = work
        if self._current:
            self._start_work(self._current)
        try:
            yield
        finally:
            self._work = None
            if self._current and self._current.working:
                self._current.working.cancel()
                await asyncio.wait((self._current.working,))

    async def keep(self) -> None:
        """Runs one host after another, until the network is closed.

        Raises NetworkError if p2pd does not start or keeps exiting, and UserError for a problem
        that the user must fix first.
        """
        restarts = Restarts(*RESTART_S)
        loop = asyncio.get_running_loop()
        while not self._is_closing:
            await self._online.wait()
            started = loop.time()
            reason = await self._run_one_host()
            if self._must_give_way:
                raise UserError(
                    f"{KEY_IN_USE}. The node there started first, so this one has stopped. "
                    f"{self.new_key_advice}"
                )
            if reason is None or self._is_closing:  # The node has ended the host on purpose.
                continue
            pause_s = restarts.pause_after(loop.time() - started)
            if restarts.num_deaths >= DEATHS_MAX:
                raise NetworkError(
                    f"{reason}; that was {DEATHS_MAX} times in a row, each within "
                    f"{HEALTHY_S:.0f} s of its start, so this node has saved and left; "
                    "find out what stops p2pd on this machine, then start the node again"
                )
            delay_s = pause_s if restarts.num_deaths > 1 else 0.0
            self.restarts += 1
            self.last_error = reason
            self._outage = f"{reason}; it is started again"
            logger.warning("%s%s", self._outage, f" in {delay_s:.0f} s" if delay_s else "")
            await asyncio.sleep(delay_s)

    def _on_twin(self) -> None:
        """Leaves the run if this is the later of two members with one key, and otherwise warns
        once."""
        twin = self.key_use.twin
        assert twin
        if self.new_key_advice and self.key_use.is_later:
            # The network must end before the node says goodbye, which peers would apply to its twin
            # too.
            self._must_give_way = True
            if self._current and not self._current.ended.done():
                self._current.ended.set_result(None)
        elif twin.token != self._told_twin:
            self._told_twin = twin.token
            advice = advice_on_twin(is_member=self.new_key_advice is not None)
            logger.warning("%s. %s", KEY_IN_USE, advice, extra={REPORTED_CAUSE: "KEY_IN_USE"})

    def _replace_unfit_host(self) -> None:
        """Ends the current host if none may run, or if it has another setting for relaying."""
        current = self._current
        if current is None or current.ended.done():
            return
        if not self._online.is_set():
            current.ended.set_result(None)
        elif current.may_relay != self.may_relay:
            change = "may relay for others again" if self.may_relay else "stops relaying for others"
            logger.info("this node %s, so its network process is restarted", change)
            current.ended.set_result(None)

    async def _run_one_host(self) -> str | None:
        """Runs one host from start to end, and returns why it ended."""
        try:
            options = replace(
                self._options(),
                throttle=self._throttle,
                may_relay=self.may_relay,
                key_use=self.key_use,
            )
            self._gate = options.gate
            async with open_host(options) as host:
                return None if self._is_closing else await self._serve(host, options)
        except (UserError, OSError) as error:
            if self._opened.is_set():
                return reason_of(error)
            if isinstance(error, UserError):
                raise
            raise _first_start_failed(error) from error

    async def _serve(self, host: Host, options: HostOptions) -> str | None:
        """Makes `host` the current one and runs the work on it. Returns why the host has ended."""
        async with asyncio.TaskGroup() as tasks:
            self._current = current = _HostSession(host, tasks, options.may_relay)
            watching = current.run(host.watch(), "p2pd")
            warning = current.run(_warn_of_other_protocols(options.gate), "other protocols")
            if self._work:
                self._start_work(current)
            if self._outage:
                logger.info("the network process is running again", extra=ESSENTIAL)
            self._outage = None
            self._opened.set()
            self._replace_unfit_host()  # A limit may have changed while the host started.
            try:
                return await current.ended
            finally:
                self._current = None
                for task in (watching, warning, current.working):
                    if task:
                        task.cancel()

    def _start_work(self, current: _HostSession) -> None:
        assert self._work
        current.working = current.run(self._work(current.host), "on the network")

    async def _open_stream(self, peer: str) -> Stream:
        return await self._running_host().open_stream(peer)

    async def _require_run(self, peer: str) -> None:
        await self._running_host().require_run(peer)

    def _running_host(self) -> Host:
        if self._current is None:
            raise ConnectionError("the network process p2pd is being started again")
        return self._current.host

    def _on_silence(self, peer: str) -> None:
        """Has a peer dialled again after a stream to it has ended without a byte."""
        if self._current:
            self._current.host.seek(peer)


@asynccontextmanager
async def running_network(
    options: Callable[[], HostOptions],
    on_end: Callable[[], object],
    traffic: Traffic | None = None,
    upload_cap: float | None = None,
    is_traffic_limited: bool = False,
    must_relay: bool = False,
) -> AsyncIterator[Network]:
    """Starts a network, and yields it once its first host is up.

    If the network ends for good, `on_end` is called, and the reason is raised when the block is
    left. The limits apply from the first byte on.
    """
    network = Network(options, traffic, must_relay)
    if upload_cap is not None:
        network.cap_upload(upload_cap)
    network.set_traffic_limited(is_traffic_limited)
    keeping = asyncio.create_task(network.keep(), name="network")
    opening = asyncio.create_task(network._opened.wait(), name="network opens")
    try:
        await asyncio.wait((keeping, opening), return_when=asyncio.FIRST_COMPLETED)
        if not keeping.done():
            keeping.add_done_callback(lambda _: on_end())
            yield network
    finally:
        network._is_closing = True
        opening.cancel()
        keeping.cancel()
        try:
            with suppress(asyncio.CancelledError):
                await keeping
        finally:
            await network.session.close()


@dataclass(slots=True)
class _HostSession:
    """One host, from its start to its end, with the tasks that run on it."""

    host: Host
    tasks: asyncio.TaskGroup
    may_relay: bool
    ended: asyncio.Future[str | None] = field(
        default_factory=lambda: asyncio.get_running_loop().create_future()
    )
    """Resolves to the reason for the host's end, or to None if the node has ended it on purpose."""
    working: asyncio.Task[None] | None = None

    def run(self, call: Awaitable[object], name: str) -> asyncio.Task[None]:
        """Runs `call`. A network error ends this host, and any other error ends the node."""

        async def until_ended() -> None:
            try:
                await call
            except OSError as error:
                if not self.ended.done():
                    self.ended.set_result(reason_of(error))

        return self.tasks.create_task(until_ended(), name=name)


async def _warn_of_other_protocols(gate: Gate) -> None:
    """Warns once if the owner is older, and once if a member is newer, until cancelled.

    An owner who is newer ends this peer instead; see `storage.admission.require_member`.
    """
    has_told_of_owner = False
    has_told_of_member = False
    while True:
        if gate.owners_protocol < PROTOCOL_VERSION and not has_told_of_owner:
            has_told_of_owner = True
            logger.warning(OWNER_MUST_UPDATE)
        is_member_newer = gate.has_met_newer_protocol and gate.owners_protocol <= PROTOCOL_VERSION
        if is_member_newer and not has_told_of_member:
            has_told_of_member = True
            logger.warning(_MEMBER_IS_NEWER, await asyncio.to_thread(advice_to_update))
        await asyncio.sleep(PROTOCOLS_POLL_S)


def _first_start_failed(error: OSError) -> NetworkError:
    """Returns the error to raise if the first host fails to start, which is not retried."""
    return NetworkError(
        f"the network process p2pd did not come up ({reason_of(error)}); see whether this machine "
        "has free memory, or whether another program stops p2pd, then try again"
    )
