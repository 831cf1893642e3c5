"""How soon is a revoked member out everywhere, even if its program ignores the order?

    python -m benchmarks.faults.revocation [--output DIR]

A first peer and three daemons train in network namespaces, with the defaults of a new run. In each
case a host joins with an invite of its own, is revoked with `p2pdiloco revoke`, and keeps asking
every peer for the spec. The figure is the time until the last peer refuses it. The baseline is a
member that is not revoked, and asks in the same way. A stranger also takes a relay slot.
Needs root.
"""

import argparse
import asyncio
import os
import signal
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aiohttp

from benchmarks.harness import reporting
from benchmarks.harness.signed_run import signed_spec
from benchmarks.harness.small_run import SPEC
from benchmarks.lab import Lab, open_lab, why_not
from p2pdiloco_bootstrap.libp2p.discovery import Discovery
from p2pdiloco_bootstrap.libp2p.host import Host, open_host
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_bootstrap.libp2p.relay import reserve
from p2pdiloco_bootstrap.libp2p.streams import peer_url
from p2pdiloco_bootstrap.membership.addresses import split_peer
from p2pdiloco_bootstrap.membership.gate import Gate
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import read_invite
from p2pdiloco_daemon.demo.processes import Home, NodeProcess, bootstrap_peer, end, start_node
from p2pdiloco_daemon.storage.order_file import empty_log
from p2pdiloco_daemon.system.processes.command import cli_command

NODES = ("a", "b", "c")
GOAL_S = 60.0
PATIENCE_S = 300.0
PARTITION_S = 45.0
"""Long enough for both sides to declare each other dead, and for their connections to close."""
POLL_S = 0.25
SERVED, REFUSED = 200, 403


@dataclass
class Swarm:
    lab: Lab
    root: Path
    invite: str
    commands: asyncio.TaskGroup
    peers: dict[str, str] = field(default_factory=dict)
    """The peer id of each running host, by name."""
    nodes: dict[str, NodeProcess] = field(default_factory=dict)

    async def start(self, name: str) -> None:
        home = Home("0.0.0.0", self.lab.hosts[name].prefix)
        self.nodes[name] = await start_node(self.root / name, 8700, self.invite, home)

    async def stop_first_peer(self) -> None:
        os.kill(int((self.root / "first" / "lock").read_text()), signal.SIGKILL)
        del self.peers["first"]
        await asyncio.sleep(1)

    async def kill(self, name: str) -> None:
        self.nodes[name].process.kill()
        await self.nodes[name].process.wait()
        await end([self.nodes[name]])

    def isolate(self, name: str) -> None:
        """Cuts the node off from the other peers, but not from those who ask."""
        others = [self.lab.hosts[each] for each in ("first", *NODES) if each != name]
        self.lab.cut([self.lab.hosts[name]], others)

    async def command(self, *arguments: str) -> str:
        command = cli_command(*arguments, "--dir", str(self.root / "first"))
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(*command, stdout=pipe, stderr=pipe)
        said, complained = await process.communicate()
        assert process.returncode == 0, complained.decode()
        return said.decode().strip()

    @asynccontextmanager
    async def asker(self, name: str) -> AsyncIterator[Host]:
        """A member that every peer serves, and that never obeys an order."""
        invite = read_invite(await self.command("invite", "--name", name))
        me = Identity.load_or_create(key := self.root / f"{name}.key")
        certificate = invite.certificate_for(me.peer_id)
        assert certificate
        gate = Gate(me, invite.owner, certificate, empty_log(invite.run_id, invite.owner))
        gate.on_orders = lambda _: None
        options = HostOptions(identity_path=key, bootstraps=invite.bootstraps, gate=gate)
        async with open_host(options) as host, asyncio.timeout(PATIENCE_S) as deadline:
            discovery = Discovery(host, invite.run_id)
            while len(members := await discovery.members()) <= len(NODES):  # noqa: ASYNC110
                await asyncio.sleep(1)
            self.peers = {
                each: member.peer
                for each in ("first", *NODES)
                for member in members
                if any(f"/{self.lab.hosts[each].address}/" in a for a in member.addresses)
            }
            await until(host, list(self.peers.values()), SERVED)
            deadline.reschedule(None)
            yield host


async def status_of(host: Host, peer: str) -> int | None:
    with suppress(aiohttp.ClientError, TimeoutError):
        async with asyncio.timeout(5), host.session().get(peer_url(peer, "/v1/spec")) as response:
            await response.read()
            return response.status
    return None


async def until(host: Host, peers: Sequence[str], status: int) -> int:
    """Returns when each peer has given this answer, with the number of requests served before."""
    waiting, num_served = list(peers), 0
    while True:
        answers = {peer: await status_of(host, peer) for peer in waiting}
        num_served += sum(answer == SERVED for answer in answers.values())
        if not (waiting := [peer for peer in waiting if answers[peer] != status]):
            return num_served
        await asyncio.sleep(POLL_S)


async def connected(swarm: Swarm, asker: str) -> float:
    started = time.monotonic()
    swarm.commands.create_task(swarm.command("revoke", asker))
    return started


async def restarted(swarm: Swarm, asker: str) -> float:
    await swarm.kill("c")
    await swarm.command("revoke", asker)
    started = time.monotonic()
    await swarm.start("c")
    return started


async def restarted_alone(swarm: Swarm, asker: str) -> float:
    await swarm.command("revoke", asker)
    swarm.isolate("c")
    await swarm.kill("c")
    started = time.monotonic()
    await swarm.start("c")
    return started


async def healed(swarm: Swarm, asker: str) -> float:
    swarm.isolate("c")
    await swarm.command("revoke", asker)
    await asyncio.sleep(PARTITION_S)
    swarm.lab.mend()
    return time.monotonic()


async def first_peer_down(swarm: Swarm, asker: str) -> float:
    await swarm.stop_first_peer()
    return await connected(swarm, asker)


CASES = {
    "all connected; from the command": connected,
    "a node was down; from its start": restarted,
    "a node knows, and restarts cut off; from its start": restarted_alone,
    f"a node was cut off for {PARTITION_S:.0f} s; from the healing": healed,
    "the first peer is down; from the command": first_peer_down,
}


async def outcome(swarm: Swarm, host: Host, control: Host, started: float) -> dict[str, float]:
    peers = list(swarm.peers.values())
    num_served = await until(host, peers, REFUSED)
    seconds = time.monotonic() - started
    await until(control, peers, SERVED)
    return {"seconds": round(seconds, 1), "served_meanwhile": num_served}


async def relay_slot_s(swarm: Swarm) -> float:
    address = read_invite(swarm.invite).bootstraps[0]
    transport, first = split_peer(address)
    async with open_host(HostOptions(identity_path=swarm.root / "stranger.key")) as host:
        await host.connect(first, [transport])
        assert (await reserve(host._control, first)).is_good
        started = time.monotonic()
        async with asyncio.timeout(PATIENCE_S):
            while first in await host.connections():  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
    return round(time.monotonic() - started, 1)


async def measure(lab: Lab, root: Path) -> dict[str, Any]:
    (root / "run.toml").write_text(SPEC)
    Identity.load_or_create(root / "run.key")
    cases, home = {}, Home("0.0.0.0", lab.hosts["first"].prefix)
    async with AsyncExitStack() as stack:
        first = bootstrap_peer(root / "run.toml", root / "first", root / "first.log", home)
        invite = await stack.enter_async_context(first)
        swarm = Swarm(lab, root, invite, await stack.enter_async_context(asyncio.TaskGroup()))
        stack.push_async_callback(lambda: end(list(swarm.nodes.values())))
        for name in NODES:
            await swarm.start(name)
        control = await stack.enter_async_context(swarm.asker("control"))
        slot_s = await relay_slot_s(swarm)
        for case, prepare in CASES.items():
            async with swarm.asker(prepare.__name__) as host, asyncio.timeout(PATIENCE_S):
                started = await prepare(swarm, prepare.__name__)
                cases[case] = await outcome(swarm, host, control, started)
            print(case, cases[case], file=sys.stderr)
            lab.mend()
    return {"machine": reporting.machine(), "cases": cases, "relay_slot_s": slot_s}


def report(results: dict[str, Any]) -> str:
    columns = ["Case", "Seconds", f"Of the goal, {GOAL_S:.0f} s", "Requests served meanwhile"]
    rows = [
        (case, each["seconds"], f"{each['seconds'] / GOAL_S:.2f}", each["served_meanwhile"])
        for case, each in results["cases"].items()
    ]
    return (
        "# Until every peer refuses a revoked member\n\n`python -m benchmarks.faults.revocation`"
        f"\n\n{reporting.table(columns, rows)}\n\nAfter each case, every peer served the member "
        f"that was not revoked. A stranger kept a relay slot for {results['relay_slot_s']} s."
    )


def main() -> None:
    parser = argparse.ArgumentParser(description="Times the revocation of a member.")
    parser.add_argument("--output", type=Path, default=reporting.RESULTS, metavar="DIR")
    options = parser.parse_args()
    if problem := why_not():
        sys.exit(problem)
    with open_lab() as lab, tempfile.TemporaryDirectory(prefix="p2pdiloco-revoke-") as root:
        for name in ("first", *NODES):
            lab.public(name)
        results = lab.public("askers").call(lambda: asyncio.run(measure(lab, Path(root))))
        settings = {"spec": signed_spec(Path(root, "first")), "partition_s": PARTITION_S}
    reporting.write(options.output / "revocation", results, report(results), settings)


if __name__ == "__main__":
    main()
