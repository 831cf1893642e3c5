"""Runs real daemons in a lab, with paced learners that all start when the clock does."""

import asyncio
import json
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass
from pathlib import Path

import psutil
import torch

from benchmarks.harness import swarm as processes
from benchmarks.harness.daemons import NodeProcess
from benchmarks.harness.launchers import Forked
from benchmarks.harness.network.lab import Host
from benchmarks.links.probe import Probe, start_clock
from p2pdiloco.optim.fragment_state import unpack_state
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.recipes.draft_text import draft_text
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.signed import SignedSpec, bytes_to_sign, canonical_bytes
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.owner.preflight.build import build_run
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.storage.genesis_states import genesis_path
from p2pdiloco_daemon.storage.layout import SPEC_FILE
from p2pdiloco_daemon.storage.node_directory import open_directory
from p2pdiloco_daemon.storage.store import Store

STATUS_PORT = 8100
READY_S = 180.0
ACQUAINTED_S = 30.0
"""The clock starts after this long even if some members have not heard of each other."""
PROGRESS_S = 15
RECORDED = Forked(("benchmarks.links.learner",), within="benchmarks.links.recording:recording")


@dataclass(frozen=True, slots=True)
class Member:
    host: Host
    probe: Probe
    node: NodeProcess

    async def status(self) -> JsonObject:
        return await asyncio.to_thread(self.node.get)

    def require_running(self) -> None:
        assert self.node.is_alive, f"{self.node.name} has ended:\n{self.node.words()[-4000:]}"
        self.require_sound()

    def require_sound(self) -> None:
        """Fails unless it runs, or has ended without an error."""
        log = self.node.words()
        has_failed = self.node.process.poll() or "the learner stopped" in log
        assert not has_failed, f"{self.node.name} has failed:\n{log[-4000:]}"


class Swarm:
    """The members of one run; made by `run_swarm`."""

    def __init__(self, daemons: processes.Swarm) -> None:
        self.spec = daemons.first.spec
        self.members: list[Member] = []
        self.started = time.monotonic()
        self._daemons = daemons
        self._directory = daemons.root

    @property
    def seconds(self) -> float:
        return time.monotonic() - self.started

    def give_weights(self, hosts: Sequence[Host]) -> None:
        """Puts the initial weights on the hosts' disks, so that links are slow from the outset."""
        assert self.spec.genesis
        fragments, digests = fragments_of(self.spec), self.spec.genesis.state_digests
        first = self._daemons.first
        directories = [open_directory(self._directory / h.name, first.invite) for h in hosts]
        for p, fragment in enumerate(fragments):
            packed = genesis_path(first.directory, p).read_bytes()
            state = unpack_state(packed, p, fragment.size, digests[p])
            for each in directories:
                with Store(each.directory, len(fragments)) as store:
                    store.save_snapshot(state, None, ())

    async def join(
        self,
        host: Host,
        step_s: float,
        *,
        trains: bool = False,
        phase: float = 0.0,
        flags: Sequence[str] = (),
    ) -> Member:
        """Starts a node. Unless it `trains`, its learner adds noise."""
        probe = Probe(
            directory=self._directory,
            name=host.name,
            step_s=step_s,
            offset_s=phase * step_s,
            trains=trains,
        )
        probe.export()
        options = ("--device", "cpu", "--precision", "float32", *flags)
        node = self._daemons.join(host.name, *options, machine=host, port=STATUS_PORT)
        self.members.append(Member(host, probe, node))
        return self.members[-1]

    async def start(
        self, hosts: Sequence[Host], steps_s: Sequence[float], *, trains: bool = False
    ) -> None:
        """Starts a node on each host, and then the clock."""
        for i, (host, step_s) in enumerate(zip(hosts, steps_s, strict=True)):
            await self.join(host, step_s, trains=trains, phase=i / len(hosts))
        await self.release()

    async def release(self) -> None:
        """Starts the clock once the members are ready."""
        if not await self.until(self._are_ready, READY_S):
            sentences = [status["sentence"] for status in await self.statuses()]
            raise RuntimeError(f"not all learners are ready after {READY_S:.0f} s: {sentences}")
        if not await self.until(self._are_acquainted, ACQUAINTED_S):
            print("some members have not heard of each other", flush=True)
        print(f"the clock starts after {self.seconds:.0f} s", flush=True)
        self.started = start_clock(self._directory)
        psutil.cpu_percent()

    async def until(self, condition: Callable[[], Awaitable[bool]], timeout_s: float) -> bool:
        """Returns whether the condition was met in time. Raises if a node fails."""
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            self._require_running()
            if await condition():
                return True
            await asyncio.sleep(0.5)
        return False

    async def run_until(self, seconds: float) -> None:
        for moment in [*range(PROGRESS_S, int(seconds), PROGRESS_S), seconds]:
            await asyncio.sleep(moment - self.seconds)
            self._require_running()
            statuses = await self.statuses()
            versions = [fragment["version"] for fragment in statuses[0]["fragments"]]
            merged = [status["tokens"]["merged"] for status in statuses]
            print(f"{self.seconds:.0f} s: versions {versions}, tokens merged {merged}", flush=True)

    async def run_to_its_end(self, seconds_max: float) -> None:
        """Waits until the nodes of a run with an end have left."""
        while True:
            have_left = not any(member.node.is_alive for member in self.members)
            for member in self.members:
                member.require_sound()
            if have_left:
                return
            if self.seconds > seconds_max:
                raise RuntimeError(f"the run has not ended after {seconds_max:.0f} s")
            await asyncio.sleep(0.5)

    async def statuses(self) -> list[JsonObject]:
        """Reads each member's status, and leaves a copy beside its log."""
        statuses = [await member.status() for member in self.members]
        for member, status in zip(self.members, statuses, strict=True):
            member.node.directory.with_suffix(".json").write_text(json.dumps(status, indent=1))
        return statuses

    def _require_running(self) -> None:
        for member in self.members:
            member.require_running()

    async def _are_ready(self) -> bool:
        return all(member.probe.events("ready") for member in self.members)

    async def _are_acquainted(self) -> bool:
        for member in self.members:
            known = (await member.status())["members"]
            ready = [m for m in known if m["alive"] and m["ready"]]
            if len(ready) < len(self.members):
                return False
        return True


def run_swarm(
    draft: RunSpec,
    first: Host,
    directory: Path,
    script: Callable[[Swarm], Coroutine[None, None, JsonObject]],
    launcher: Forked = RECORDED,
) -> tuple[Swarm, JsonObject]:
    """Starts the bootstrap peer and runs the script. Returns the ended swarm and the result."""
    torch.set_num_threads(1)
    _sign(draft, directory)
    Probe(directory=directory, name="first", step_s=0.0).export()  # it holds states, too
    with processes.Swarm(directory, spec=None, machine=first, launcher=launcher) as daemons:
        swarm = Swarm(daemons)
        result = asyncio.run(script(swarm))
        daemons.leave()
    return swarm, result


def _sign(draft: RunSpec, directory: Path) -> None:
    """Makes the run as `p2pdiloco bootstrap` does, but without the trial step."""
    (directory / "run.toml").write_text(draft_text(draft))
    spec = build_run(Inputs(draft, directory), directory / "boot", is_kept=True).spec
    owner, packed = Identity.load_or_create(directory / "run.key"), canonical_bytes(spec)
    signed = SignedSpec(packed, owner.public_key, owner.sign(bytes_to_sign(packed)))
    (directory / "boot" / SPEC_FILE).write_bytes(signed.pack())
