"""Inflicts faults on a swarm of real daemons, and undoes them.

Each node runs in a network namespace of its own where the machine allows that (`lab`), else on
loopback, where nobody can be cut off. Its directory is a small file system of its own where the
machine allows that, else no disk can be filled. `missing` says what was left out.
"""

import asyncio
import contextlib
import functools
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import psutil

from benchmarks.harness.chaos.faults import HARMLESS_FOR_LEARNERS, Fault, Kind
from benchmarks.harness.daemons import LEAVE_S, NodeProcess
from benchmarks.harness.launchers import FORKED, LOOPBACK, Launcher, Machine
from benchmarks.harness.network import lab
from benchmarks.harness.small_run import SPEC_WITH_DATA, TEXT_FILE
from benchmarks.harness.swarm import Swarm
from p2pdiloco_daemon.status.view import JsonObject

DISK_BYTES = 16 << 20
"""Of a node's own file system: some hundred times what it keeps."""

GONE_S = 120.0
"""For the processes of a killed daemon to end. It takes 0.2 s, but a learner that is still
importing torch notices only afterwards: 8 seconds of a core, on a busy machine a minute."""

CHILD_S = 120.0
"""For a daemon that was just started to start what is to be killed."""

POLL_S = 0.1


class Broken(AssertionError):
    """Something that was promised does not hold."""


class Node:
    """A node over all its lives. It is started at once."""

    def __init__(self, swarm: Swarm, name: str, machine: Machine) -> None:
        self.name = name
        self.lives = 1
        self.disturbances = 0
        """Beginnings and ends of faults that keep its learner from stepping, or from telling."""
        self._join = functools.partial(swarm.join, name, machine=machine)
        self.current: NodeProcess = self._join()
        self.log = self.current.log

    def restart(self) -> None:
        self.lives += 1
        self.current = self._join()

    async def status(self) -> JsonObject | None:
        """Returns None while it starts, is stopped, busy or dead."""
        return await asyncio.to_thread(self.current.status)

    async def settle(self) -> None:
        """Asks it to stop training; its status tells whether it heard."""
        with contextlib.suppress(OSError):
            await asyncio.to_thread(self.current.settle)

    def family(self) -> list[psutil.Process]:
        """Returns the living processes of this life, the daemon first."""
        daemon = [self.current.daemon()] if self.current.is_alive else []
        return [*daemon, *self.current.orphans()]

    async def ends(self, kind: Kind) -> None:
        """Ends the daemon as that kind of fault does. Its children must end by themselves."""
        if kind is Kind.LEAVE:
            await self.leave()
            return
        self.current.kill()
        await self._children_end()
        if kind is Kind.KILL_DAEMON_AND_DISK:
            for path in self.current.directory.iterdir():
                shutil.rmtree(path) if path.is_dir() else path.unlink()

    async def leave(self) -> None:
        current = self.current
        current.terminate()
        await _until(f"{self.name} to leave after SIGTERM", lambda: not current.is_alive, LEAVE_S)
        if code := current.process.returncode:
            raise Broken(f"{self.name} left with exit code {code}")
        await self._children_end()
        if sockets := current.sockets():
            raise Broken(f"{self.name} left and its sockets stay: {sockets}")

    async def kill_child(self, kind: Kind) -> None:
        """Sends SIGKILL to the learner or p2pd, as soon as there is one."""
        (await self.child(kind)).kill()

    async def child(self, kind: Kind) -> psutil.Process:
        """Waits for the child that this kind of fault strikes."""
        is_learner = kind in (Kind.KILL_LEARNER, Kind.STOP_LEARNER)
        find = self.current.learner if is_learner else self.current.network_process
        return await _until(f"{self.name} to start what {kind.name} strikes", find, CHILD_S)

    async def _children_end(self) -> None:
        await _until(f"the children of {self.name} to end", self.current.left_nothing, GONE_S)


class ChaosSwarm:
    """A bootstrap peer and nodes; made by `running_chaos_swarm`."""

    def __init__(self, swarm: Swarm, nodes: Mapping[str, Node], laboratory: lab.Lab | None) -> None:
        self.root = swarm.root
        self.first = swarm.first
        self.nodes = nodes
        self.missing: list[str] = []
        """The faults that cannot be had here, and why."""
        self._lab = laboratory

    def possible(self, faults: Sequence[Fault]) -> list[Fault]:
        """Returns the faults that can be done here."""
        without = set()
        if self._lab is None:
            without.add(Kind.CUT_OFF)
        if not _own_disks():
            without.add(Kind.FILL_DISK)
        return [fault for fault in faults if fault.kind not in without]

    async def inflict(self, fault: Fault) -> None:
        """Does it, and undoes it."""
        await asyncio.sleep(fault.at_s)
        nodes = [self.nodes[name] for name in fault.nodes]
        with _marked(nodes, fault.kind):
            match fault.kind:
                case Kind.KILL_LEARNER | Kind.KILL_P2PD:
                    for node in nodes:
                        await node.kill_child(fault.kind)
                case Kind.STOP_DAEMON | Kind.STOP_LEARNER | Kind.STOP_P2PD | Kind.STOP_NODE:
                    struck = [p for node in nodes for p in await _processes(node, fault.kind)]
                    with _stopped(struck):
                        await asyncio.sleep(fault.for_s)
                case Kind.FILL_DISK:
                    with _full_disks(nodes):
                        await asyncio.sleep(fault.for_s)
                case Kind.CUT_OFF:
                    with self._cut_off(nodes):
                        await asyncio.sleep(fault.for_s)
                case _:
                    await together(node.ends(fault.kind) for node in nodes)
                    await asyncio.sleep(fault.for_s)
                    for node in nodes:
                        node.restart()

    @contextlib.contextmanager
    def _cut_off(self, nodes: Sequence[Node]) -> Iterator[None]:
        assert self._lab
        inside = [self._lab.hosts[node.name] for node in nodes]
        outside = [host for host in self._lab.hosts.values() if host not in inside]
        self._lab.cut(inside, outside)
        try:
            yield
        finally:
            self._lab.mend()


async def _until[T](what: str, condition: Callable[[], T | None], within_s: float) -> T:
    deadline = time.monotonic() + within_s
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise Broken(f"waited {within_s:.0f} s for {what}")
        await asyncio.sleep(POLL_S)
    return value


@contextlib.contextmanager
def _stopped(processes: Sequence[psutil.Process]) -> Iterator[None]:
    """Sends SIGSTOP, and afterwards SIGCONT."""
    try:
        for process in processes:
            process.suspend()
        yield
    finally:
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.resume()


async def _processes(node: Node, kind: Kind) -> list[psutil.Process]:
    match kind:
        case Kind.STOP_DAEMON:
            return [node.current.daemon()]
        case Kind.STOP_NODE:
            return node.family()
        case _:
            return [await node.child(kind)]


@contextlib.contextmanager
def _full_disks(nodes: Sequence[Node]) -> Iterator[None]:
    fillers = [node.current.directory / "filler" for node in nodes]
    try:
        for filler in fillers:
            with filler.open("wb", buffering=0) as file, contextlib.suppress(OSError):
                while True:
                    file.write(bytes(1 << 16))
        yield
    finally:
        for filler in fillers:
            filler.unlink(missing_ok=True)


@contextlib.contextmanager
def _marked(nodes: Sequence[Node], kind: Kind) -> Iterator[None]:
    """Counts what excuses a learner from stepping."""
    excused = 0 if kind in HARMLESS_FOR_LEARNERS else 1
    for node in nodes:
        node.disturbances += excused
    try:
        yield
    finally:
        for node in nodes:
            node.disturbances += excused


async def together(calls: Iterable[Coroutine[Any, Any, object]]) -> None:
    """Runs all at once. The first that fails ends the others, and is raised as it is."""
    try:
        async with asyncio.TaskGroup() as tasks:
            for call in calls:
                tasks.create_task(call)
    except ExceptionGroup as group:
        raise group.exceptions[0] from group


@contextlib.contextmanager
def running_chaos_swarm(
    num_nodes: int,
    spec: str = SPEC_WITH_DATA,
    launcher: Launcher = FORKED,
    disk_bytes: int = DISK_BYTES,
) -> Iterator[ChaosSwarm]:
    """Yields nodes that were just started, node-1 first. The logs stay if anything fails."""
    names = [f"node-{number}" for number in range(1, num_nodes + 1)]
    with contextlib.ExitStack() as stack:
        root = stack.enter_context(_root())
        (root / TEXT_FILE).write_text(" ".join(map(str, range(100_000))))
        why_no_lab = lab.why_not()
        laboratory = None if why_no_lab else stack.enter_context(lab.open_lab())
        for name in names:
            stack.enter_context(_directory(root / name, disk_bytes))

        def machine(name: str) -> Machine:
            return laboratory.public(name) if laboratory else LOOPBACK

        swarm = stack.enter_context(Swarm(root, spec, machine=machine("first"), launcher=launcher))
        nodes = {name: Node(swarm, name, machine(name)) for name in names}
        chaos = ChaosSwarm(swarm, nodes, laboratory)
        if why_no_lab:
            chaos.missing.append(f"{Kind.CUT_OFF.value}: {why_no_lab}")
        if not _own_disks():
            chaos.missing.append(f"{Kind.FILL_DISK.value}: mounting a file system needs root")
        yield chaos


@contextlib.contextmanager
def _root() -> Iterator[Path]:
    """A temporary directory, which stays for whoever looks for the reason if anything fails."""
    root = Path(tempfile.mkdtemp(prefix="chaos-"))
    yield root
    shutil.rmtree(root)


@contextlib.contextmanager
def _directory(path: Path, disk_bytes: int) -> Iterator[None]:
    """An empty directory, on a file system of its own if that can be had."""
    path.mkdir()
    if not _own_disks():
        yield
        return
    _mount(path, disk_bytes)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", str(path)], check=True)


@functools.cache
def _own_disks() -> bool:
    """Whether this process may mount a file system."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return False
    with tempfile.TemporaryDirectory() as folder:
        try:
            _mount(Path(folder), DISK_BYTES)
        except OSError, subprocess.CalledProcessError:
            return False
        subprocess.run(["umount", folder], check=True)
    return True


def _mount(path: Path, num_bytes: int) -> None:
    command = ["mount", "-t", "tmpfs", "-o", f"size={num_bytes}", "chaos", str(path)]
    subprocess.run(command, check=True, capture_output=True)
