"""The host's side of its tunnel, which starts the child process, talks to it and restarts it.

The tunnel carries p2pd's connections to peers that TCP cannot reach. Its child process keeps a QUIC
connection (`Link`) to each such peer. `Tunnel.dial` returns an address on loopback at which p2pd
can dial that peer.

Two tunnels first meet at a relay, which is either a URL that the run names or one of the run's own
machines (`libp2p/nat/meeting_points.py`). They then try to find a direct path. The child *sets
aside* a relay that fails.

The child is polled for a `Report` every second. It is restarted if it exits or hangs. It is also
*renewed*, which replaces it at once and keeps its dials, if it reaches nobody for a long time.

A host also works without a tunnel, so nothing here ends the host. Instead, `Tunnel.problem` says
why the tunnel cannot be used at the moment.
"""

import asyncio
import importlib.util
import logging
import math
import os
import sys
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache
from urllib.parse import urlsplit

from yarl import URL

from p2pdiloco.protocol.backoff import Restarts
from p2pdiloco_bootstrap.children import OutputTail, Silence, stop_process
from p2pdiloco_bootstrap.membership.identity import Identity, peer_id_of, public_key_of
from p2pdiloco_bootstrap.membership.relay_urls import server_of
from p2pdiloco_bootstrap.tunnel import messages
from p2pdiloco_bootstrap.tunnel.messages import NO_ANSWER, Message, Report
from p2pdiloco_bootstrap.tunnel.retries import AbsentPeers, Renewal

logger = logging.getLogger(__name__)

POLL_S = 1.0
"""The interval between reports, each of which takes the child a millisecond."""

SILENT_POLLS_MAX = 20
"""The child counts as hung after this many polls without an answer.

We count polls, not seconds, so that a suspend does not trigger it. Polls during which the child
waits for a core count less.
"""

RESTART_S = (0.5, 30.0)
"""The first and the longest pause before a restart. The pause doubles after each early exit."""

RELAY_PATIENCE_S = 25.0
"""The relays' silence becomes a problem after this long, or once all are set aside.

A relay usually accepts us within 2 s, but getting past several that hang takes about 20.
"""

DIAL_LIMIT_S = 40.0
"""The time limit of a dial if the child hangs. A working child ends each dial sooner."""

STOP_TIMEOUT_S = 1.0
"""The child is killed if it has not said goodbye to its peers by then."""

KEYS_CACHED = 4096
"""The size of the cache of members' keys, which are needed often and are slow to decode."""

NOT_INSTALLED = (
    "the package iroh is not installed, and exists only for Linux with glibc 2.28 or newer and for "
    "Apple silicon"
)


@dataclass(frozen=True, slots=True)
class Mirror:
    """A peer whose tunnel tells ours its outer address, which hole punching needs."""

    peer: str
    host: str
    port: int


@dataclass(frozen=True, slots=True, kw_only=True)
class OwnRelays:
    """The meeting points on the run's own machines."""

    urls: Mapping[str, str] = field(default_factory=dict)
    """The loopback URL that leads to each meeting point, by its peer id."""
    mirrors: Sequence[Mirror] = ()
    outer_hosts: Sequence[str] = ()
    """See `messages.Configure`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TunnelPath:
    peer: str
    relay: str | None
    """None for a direct path, and otherwise a URL that the run names or a meeting point's peer
    id."""
    remote_address: str | None
    """The peer's HOST:PORT if the path is direct."""
    relayed_s: float
    """The time since the link was last direct, or else since it began."""
    round_trip_ms: int


class Tunnel:
    """A supervised tunnel process. It works only while `run` is running."""

    def __init__(
        self,
        identity: Identity,
        urls: Sequence[str],
        listen: tuple[str, int],
        target: tuple[str, int] | None,
    ) -> None:
        """Prepares a tunnel that binds the UDP address `listen`, and uses the relays at `urls`.

        Incoming connections lead to our p2pd at `target`. If that is None, the tunnel accepts none.
        """
        self.urls = tuple(urls)
        self.is_installed = importlib.util.find_spec("iroh") is not None
        self.report = Report()
        """The child's newest report, of which only the relays' faults outlast the child."""
        self.paths_by_address: Mapping[str, TunnelPath] = {}
        """The path of each tunnelled connection, by the multiaddr at which p2pd sees it."""
        self.pid: int | None = None
        self._new_sent_bytes = 0
        self._new_received_bytes = 0
        self._start = messages.Start(
            secret=identity.secret.hex(),
            listen_host=listen[0],
            listen_port=listen[1],
            target=[str(part) for part in target or ()],
        )
        self._own_relays = OwnRelays()
        self._members: frozenset[str] = frozenset()
        self._input: asyncio.StreamWriter | None = None
        self._dials: dict[str, asyncio.Future[messages.Dialed]] = {}
        self._absent = AbsentPeers()
        self._renewal = Renewal()
        self._has_reported = asyncio.Event()
        self._has_child = asyncio.Event()
        self._has_answered = False
        self._has_hung = False
        self._online_at = _now()
        """When the child last reported a home relay, or else when it first reported."""
        self._failure = None if self.is_installed else NOT_INSTALLED
        """Why no child is working. The next report clears it."""
        self._told_problem: str | None = None

    @property
    def home_relay(self) -> str | None:
        """The relay at which peers find us now, named as in `TunnelPath`."""
        return self.report.home_relay and self._name_of(self.report.home_relay)

    @property
    def relay_faults(self) -> dict[str, str]:
        """Why each relay is set aside, named as in `TunnelPath`."""
        return {self._name_of(url): fault for url, fault in self.report.relay_faults.items()}

    @property
    def problem(self) -> str | None:
        """Why the tunnel cannot make new links. It is None while a relay may still answer."""
        if self._failure:
            return self._failure
        if self.home_relay or not self.urls:
            return None
        do_all_fail = self.relay_faults.keys() >= set(self.urls)
        if not do_all_fail and _now() < self._online_at + RELAY_PATIENCE_S:
            return None
        return f"no relay answers ({', '.join(map(server_of, self.urls))})"

    def path_to(self, peer: str) -> TunnelPath | None:
        """Returns the path of the newest link to a peer, whether or not p2pd uses it."""
        key = _key_of(peer)
        links = [link for link in self.report.links if link.key == key]
        return self._path_of(links[-1]) if links else None

    def set_members(self, peers: Iterable[str]) -> None:
        """Names the admitted peers, which are exempt from the limits on strangers."""
        members = frozenset(peers)
        if members != self._members:
            self._members = members
            self._configure()

    def set_own_relays(self, relays: OwnRelays) -> None:
        if relays != self._own_relays:
            self._own_relays = relays
            self._configure()

    async def dial(self, peer: str) -> str:
        """Returns a multiaddr on loopback that leads to the peer, or raises ConnectionError.

        During the pause after a dial without an answer, it raises the same error at once.
        """
        if self._failure:
            raise ConnectionError(self._failure)
        key = _key_of(peer)
        if not self._absent.may_dial(key, _now()):
            raise ConnectionError(self.problem or self._why_no_answer())
        try:
            async with asyncio.timeout(DIAL_LIMIT_S):
                await self._has_child.wait()
                if key not in self._dials:
                    self._dials[key] = asyncio.get_running_loop().create_future()
                    self._send_dial(key)
                # All who dial this peer share the future, so one timeout must not cancel it.
                answer = await asyncio.shield(self._dials[key])
        except TimeoutError:
            raise ConnectionError("the tunnel's process does not answer") from None
        if answer.failure:
            failure = self._why_no_answer() if answer.has_timed_out else answer.failure
            raise ConnectionError(self.problem or failure)
        return answer.address

    def hang_up(self, peer: str) -> None:
        self._send(messages.HangUp(_key_of(peer)))

    async def take_traffic(self) -> tuple[int, int]:
        """Returns the bytes sent and received since the last call, including the packets' headers.

        Failed dials and the upkeep of the relays count too. It waits briefly for a fresh report.
        """
        if self._input:
            self._has_reported.clear()
            self._send(messages.Poll())
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_S):
                    await self._has_reported.wait()
        traffic = self._new_sent_bytes, self._new_received_bytes
        self._new_sent_bytes = 0
        self._new_received_bytes = 0
        return traffic

    def local_ports(self) -> set[int]:
        """Returns the local ports by which p2pd's tunnelled connections are known."""
        return {int(address.rpartition("/")[2]) for address in self.paths_by_address}

    async def run(self) -> None:
        """Keeps a child running until it is cancelled."""
        self._tell_of_problem()
        if not self.is_installed:
            await asyncio.Event().wait()  # The host takes a return for a failure, so wait for ever.
        restarts = Restarts(*RESTART_S)
        while True:
            started = _now()
            self._online_at = math.inf  # The relays are not blamed for a child's slow start.
            try:
                self._failure = await self._run_until_failure()
            except OSError as error:
                self._failure = f"the tunnel's process cannot be started ({error})"
            self._forget_child()
            self._fail_dials()
            self._tell_of_problem()
            await asyncio.sleep(restarts.pause_after(_now() - started))

    async def _run_until_failure(self) -> str:
        """Runs a child and its renewals, and returns why the last one has failed."""
        while True:
            failure = await self._run_child()
            if failure:
                return failure
            logger.info("the tunnel reaches nobody, so its process is renewed")
            self._forget_child()

    async def _run_child(self) -> str | None:
        """Runs one child. Returns why it failed, or None if it is to be renewed."""
        child = await _spawn()
        assert child.stdin and child.stdout and child.stderr
        self.pid = child.pid
        self._input = child.stdin
        self._has_hung = False
        stderr = OutputTail("tunnel")
        self._send(replace(self._start, relay_faults=self.report.relay_faults))
        self._configure()
        for key in self._dials:  # A renewal has interrupted these.
            self._send_dial(key)
        self._has_child.set()
        try:
            async with asyncio.TaskGroup() as tasks:
                errors = tasks.create_task(stderr.read_all(child.stderr), name="tunnel errors")
                polling = tasks.create_task(self._poll(child), name="tunnel polls")
                while (line := await child.stdout.readline()).endswith(b"\n"):
                    self._take(line)
                    if self._renewal.take_due(_now()):
                        errors.cancel()
                        polling.cancel()
                        return None
                polling.cancel()
        finally:
            await stop_process(child, STOP_TIMEOUT_S, ask=child.stdin.close)
        how = f"ended with code {child.returncode}"
        if self._has_hung:
            how = "hung"
        return f"the tunnel's process {how}{_last_words(stderr)}, and is started again"

    async def _poll(self, child: asyncio.subprocess.Process) -> None:
        """Polls the child for reports, and kills it if it stays silent for too long."""
        silence = Silence(child.pid)
        while silence.charged_s <= SILENT_POLLS_MAX * POLL_S:
            self._has_answered = False
            self._send(messages.Poll())
            await asyncio.sleep(POLL_S)
            if self._has_answered:
                silence.reset()
            else:
                await silence.add(POLL_S)
        self._has_hung = True
        with suppress(ProcessLookupError):
            child.kill()

    def _take(self, line: bytes) -> None:
        """Handles one line of the child's output."""
        try:
            message = messages.decode(line)
        except ValueError:  # A library has printed it.
            logger.debug("tunnel: %r", line)
            return
        match message:
            case Report():
                self._take_report(message)
            case messages.Dialed(key=key) if key in self._dials:
                self._take_answer(message)

    def _take_answer(self, answer: messages.Dialed) -> None:
        if answer.has_timed_out:
            self._absent.note_absent(answer.key, _now())
        if answer.failure:
            self._renewal.note_failed_dial()
        self._dials.pop(answer.key).set_result(answer)

    def _take_report(self, report: Report) -> None:
        """Keeps a report and counts its new traffic. A report also shows that the child works."""
        self._new_sent_bytes += report.sent_bytes - self.report.sent_bytes
        self._new_received_bytes += report.received_bytes - self.report.received_bytes
        is_first_report = not self.report.port  # The empty report has port 0.
        if is_first_report and self._start.listen_port not in (0, report.port):
            logger.warning(
                "UDP port %d is in use, so the tunnel listens on %d",
                self._start.listen_port,
                report.port,
            )
        self._tell_of_relays(report)
        self._renewal.note_report(report, bool(self.urls or self._own_relays.urls), _now())
        for link in report.links:
            self._absent.note_link(link.key)
        self.report = report
        self.paths_by_address = {
            address: self._path_of(link)
            for link in report.links
            for address in link.local_addresses
        }
        self._failure = None
        self._has_answered = True
        if report.home_relay or math.isinf(self._online_at):
            self._online_at = _now()
        self._has_reported.set()
        self._tell_of_problem()

    def _forget_child(self) -> None:
        self.report = Report(relay_faults=self.report.relay_faults)
        self.paths_by_address = {}
        self.pid = None
        self._input = None
        self._has_child.clear()

    def _fail_dials(self) -> None:
        for key, dial in self._dials.items():
            dial.set_result(messages.Dialed(key=key, failure="the tunnel's process has ended"))
        self._dials.clear()

    def _tell_of_relays(self, report: Report) -> None:
        """Logs the relays that have failed or recovered since the last report."""
        before = self.report.relay_faults
        faults = report.relay_faults
        for url in sorted(faults.keys() - before.keys()):
            logger.info("the relay %s is set aside: %s", server_of(url), faults[url])
        for url in sorted(before.keys() - faults.keys()):
            logger.info("the relay %s is no longer set aside", server_of(url))
        for url in sorted(report.client_faults.keys() - self.report.client_faults.keys()):
            logger.info(
                "the relay %s works, but cannot be asked for peers (%s), so dials send more",
                server_of(url),
                report.client_faults[url],
            )

    def _tell_of_problem(self) -> None:
        """Logs a new problem once, and logs when the tunnel works again."""
        problem = self.problem
        if problem and problem != self._told_problem:
            causes = "".join(f"; {fault}" for fault in sorted(set(self.relay_faults.values())))
            logger.warning(
                "%s%s; meanwhile this node makes new connections without a tunnel", problem, causes
            )
            self._told_problem = problem
        elif self._told_problem and self.home_relay:
            logger.warning("the tunnel works again")  # Whoever was shown the problem sees its end.
            self._told_problem = None

    def _configure(self) -> None:
        own = self._own_relays
        named_mirrors = filter(None, map(_mirror_named_by, self.urls))
        mirrors = [*own.mirrors, *named_mirrors]
        settings = messages.Configure(
            relays=list(map(_as_in_iroh, self.urls)),
            meeting_points=list(own.urls.values()),
            mirrors=[(_key_of(each.peer), each.host, str(each.port)) for each in mirrors],
            outer_hosts=own.outer_hosts,
            members=[_key_of(peer) for peer in self._members],
        )
        self._send(settings)

    def _send_dial(self, key: str) -> None:
        self._send(messages.Dial(key, was_absent=key in self._absent))

    def _send(self, message: Message) -> None:
        """Writes without waiting. A child that does not read is killed before much has queued."""
        if self._input and not self._input.is_closing():
            self._input.write(messages.encode(message))

    def _why_no_answer(self) -> str:
        """Describes a dial that timed out, adding the likely cause if only the peer was silent."""
        if self.home_relay:
            return f"the relay answers, but the peer gives {NO_ANSWER}: it is off, or has no tunnel"
        return NO_ANSWER

    def _path_of(self, link: messages.LinkReport) -> TunnelPath:
        return TunnelPath(
            peer=peer_id_of(bytes.fromhex(link.key)),
            relay=None if link.relay is None else self._name_of(link.relay),
            remote_address=link.remote_address,
            relayed_s=link.relayed_s,
            round_trip_ms=link.round_trip_ms,
        )

    def _name_of(self, reported_url: str) -> str:
        """Returns our name for a relay. A link that has no path yet is assumed to use the first."""
        names = {_as_in_iroh(url): url for url in self.urls}
        names |= {url: peer for peer, url in self._own_relays.urls.items()}
        return names.get(reported_url) or next(iter(names.values()), "a former relay")


@asynccontextmanager
async def running_tunnel(tunnel: Tunnel) -> AsyncIterator[Tunnel]:
    """Runs a tunnel for the duration of the block, which does not wait for its start."""
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(tunnel.run(), name="tunnel")
        try:
            yield tunnel
        finally:
            running.cancel()


async def _spawn(prefix: Sequence[str] = ()) -> asyncio.subprocess.Process:
    """Starts the child. Tests use `prefix` to put it into a network namespace."""
    # iroh would send its probes of a relay through a proxy, but never the traffic itself.
    environment = {k: v for k, v in os.environ.items() if not k.lower().endswith("_proxy")}
    return await asyncio.create_subprocess_exec(
        *prefix,
        *(sys.executable, "-P", "-m", "p2pdiloco_bootstrap.tunnel.process"),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        limit=messages.LINE_BYTES_MAX,
        env=environment,
        process_group=0,  # A Ctrl-C in the terminal is for the host, which says goodbye first.
    )


def _last_words(stderr: OutputTail) -> str:
    """Returns the child's last line in parentheses, to append to a message, or an empty string."""
    # Python frames the traceback of an exception group with these characters.
    lines = list(filter(None, (line.strip(" |+-") for line in stderr.lines)))
    return f" ({lines[-1][:200]})" if lines else ""


def _mirror_named_by(url: str) -> Mirror | None:
    """Returns the mirror that a relay's URL names in its `#PEER` suffix, if any."""
    parts = urlsplit(url)
    if parts.hostname and parts.port and public_key_of(parts.fragment):
        return Mirror(parts.fragment, parts.hostname, parts.port)
    return None


def _as_in_iroh(url: str) -> str:
    """Returns a relay's URL as iroh reports it, without a mirror or a default port."""
    return str(URL(url).with_fragment(None))


@lru_cache(KEYS_CACHED)
def _key_of(peer: str) -> str:
    """Returns the public key in a peer id, which is also that of the peer's endpoint."""
    return (public_key_of(peer) or b"").hex()


def _now() -> float:
    return asyncio.get_running_loop().time()
