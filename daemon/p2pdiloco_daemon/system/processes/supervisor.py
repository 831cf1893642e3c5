"""Supervises a child process, and restarts it with backoff when it dies or hangs.

The daemon and the child exchange messages over a socket, and weights through shared memory. A child
counts as hung when its `Watchdog` sees no progress while a message is expected. `kept_alive` runs a
supervisor, and `Supervisor._live` is one life of the process, from its start to the cause of its
death. The subclasses in `learner` and `rl.worker` define the messages.
"""

import asyncio
import os
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from p2pdiloco.protocol.backoff import Restarts
from p2pdiloco_daemon.system.processes.channel import READ_BYTES, ChannelError, MessageReader
from p2pdiloco_daemon.system.processes.child import EXIT_S, REAP_S, Child, start_child
from p2pdiloco_daemon.system.processes.diagnostics import Death
from p2pdiloco_daemon.system.processes.forkserver import Forkserver
from p2pdiloco_daemon.system.processes.shared_memory import memory_bytes, open_memory_file
from p2pdiloco_daemon.system.processes.watchdog import Activity, Hung, Watchdog
from p2pdiloco_daemon.system.waiting import is_set_within

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

RESTART_DELAY_MAX_S = 60.0
"""The longest delay of a restart. Delays double from 1 s, because each start keeps a core busy with
imports for 4 s."""

UNKILLABLE = "but it does not exit: if it is stuck in a driver, restart this machine"


class Supervisor[C: DataclassInstance, M: DataclassInstance](ABC):
    """Keeps one child process running, and restarts it until `stop` is called.

    A subclass names the `module` that the child runs, and the `messages` that it sends. To stop the
    child, the supervisor sends `goodbye`, and waits `asked_s` before it sends SIGTERM.
    """

    name: str
    """The subject of log messages, such as "the learner process"."""
    module: str
    messages: Sequence[type[M]]
    goodbye: C
    asked_s: float

    def __init__(self, threads: int, memory_fd: int, forkserver: Forkserver | None) -> None:
        self._threads = threads
        self._memory_fd = memory_fd
        self._forkserver = forkserver
        self._child: Child[C] | None = None
        self._kill_reason: str | None = None
        """Why the daemon killed the current process."""
        self._watchdog = Watchdog()
        self._hung_in: Activity | None = None
        """What the newest process was doing, if it has hung."""
        self._is_delivering = False
        """Whether the daemon is handling a message. It reads none meanwhile, so that is no hang."""
        self._stopping = asyncio.Event()
        self._ended = asyncio.Event()

    @property
    def pid(self) -> int | None:
        return self._child.process.pid if self._child else None

    @property
    def is_stopping(self) -> bool:
        return self._stopping.is_set()

    async def keep_alive(self) -> None:
        """Runs and restarts the process until `stop`."""
        restarts = Restarts(1.0, RESTART_DELAY_MAX_S)
        loop = asyncio.get_running_loop()
        try:
            while not self._stopping.is_set():
                started = loop.time()
                death = await self._live()
                if self._stopping.is_set():
                    break
                delay_s = restarts.pause_after(loop.time() - started)
                self._report_crash(replace(death, num_in_a_row=restarts.num_deaths), delay_s)
                await is_set_within(self._stopping, delay_s)
        finally:
            self._ended.set()

    async def stop(self) -> None:
        """Ends the process for good.

        It is first asked to exit, then terminated, and then killed.
        """
        self._stopping.set()
        try:
            child = self._child
            if child:
                child.send(self.goodbye)
                await child.end(asked_s=self.asked_s if child.is_ready else 0.0)
            await self._ended.wait()
        finally:
            if self._child:
                self._child.kill()

    def give_up(self, reason: str) -> None:
        """Kills the process, if there is one, and reports `reason` as the cause of its death."""
        if self._child:
            self._kill_reason = reason
            self._child.kill()

    def _on_hang(self, reason: str) -> None:  # noqa: B027
        """Is called before a child that hangs is killed."""

    def _has_work(self) -> bool:
        """Returns whether a message is expected from the process, so that silence counts as a
        hang."""
        return True

    @abstractmethod
    def _start_command(self) -> C:
        """Returns the first command to a new process."""

    @abstractmethod
    async def _deliver(self, child: Child[C], message: M) -> None:
        """Handles a message from the process."""

    @abstractmethod
    async def _run_alongside(self, child: Child[C]) -> None:
        """Does background work for the process, and is cancelled when the process ends."""

    @abstractmethod
    def _report_crash(self, death: Death, restart_in_s: float) -> None:
        """Reports an exit that `stop` did not cause."""

    @abstractmethod
    def _on_exit(self, reason: str) -> None:
        """Cleans up after any exit of the process."""

    async def _live(self) -> Death:
        """Runs the process once, and returns why it ended."""
        try:
            child = await self._started()
        except OSError as error:
            return Death(f"{self.name} could not be started: {error}")
        # This is the result if the supervisor is stopped during the start, or is interrupted.
        death = Death(f"{self.name} was left")
        if child is None:
            return death
        self._child = child
        self._kill_reason = None
        self._hung_in = None
        self._watchdog.reset()
        try:
            async with asyncio.TaskGroup() as tasks:
                stderr = tasks.create_task(child.read_stderr(), name=f"{self.name}: stderr")
                beside = tasks.create_task(self._run_alongside(child), name=f"{self.name}: beside")
                child.send(self._start_command())
                if self._stopping.is_set():  # `stop` was called before it could see this child.
                    child.kill()
                problem = await self._receive_until_hung(child)
                beside.cancel()
                if problem is None:  # The child has closed its socket, and may exit by itself.
                    child.was_killed_here = not await child.ends_within(EXIT_S)
                if not await child.close():
                    problem = f"{problem or self.name + ' has left'}, {UNKILLABLE}"
                await asyncio.wait((stderr,), timeout=REAP_S)
                stderr.cancel()
            child.log_tracebacks()
            reason = self._kill_reason or problem
            death = Death(reason) if reason else await self._cause_of_death(child)
        finally:
            child.kill()
            self._child = None
            child.writer.close()
            self._on_exit(death.reason)
        return death

    async def _cause_of_death(self, child: Child[C]) -> Death:
        return child.death()

    async def _start_child(self) -> Child[C]:
        return await start_child(
            self.name, self.module, self._threads, self._memory_fd, self._forkserver
        )

    async def _started(self) -> Child[C] | None:
        """Starts the process, or returns None if `stop` is called first."""
        starting = asyncio.create_task(self._start_child())
        stopping = asyncio.create_task(self._stopping.wait())
        try:
            await asyncio.wait({starting, stopping}, return_when=asyncio.FIRST_COMPLETED)
            return starting.result() if starting.done() else None
        finally:
            starting.cancel()
            stopping.cancel()

    async def _receive_until_hung(self, child: Child[C]) -> str | None:
        """Like `_receive`, but also returns if the process hangs, with a description of the
        hang."""

        def is_awaited() -> bool:
            return self._has_work() and not self._is_delivering

        try:
            receiving = self._receive(child)
            return await self._watchdog.unless_hung(receiving, child.process.pid, is_awaited)
        except Hung as hang:
            self._hung_in = self._watchdog.activity
            if self._forkserver:
                # The hang may come from a lock that every fork inherits.
                self._forkserver.retire()
            await child.log_stacks(f"{self.name} hangs, and is restarted: {hang}")
            reason = f"{self.name} hung: {hang}, so its node killed it"
            self._on_hang(reason)
            return reason

    async def _receive(self, child: Child[C]) -> str | None:
        """Delivers messages until the socket closes. Returns the error if one is invalid."""
        reader: MessageReader[M] = MessageReader(self.messages)
        try:
            while data := await child.reader.read(READ_BYTES):
                self._watchdog.progress()
                self._is_delivering = True  # Delivering may wait for a merge in the worker thread.
                for message in reader.feed(data):
                    await self._deliver(child, message)
                self._is_delivering = False
        except ChannelError as error:
            return f"{self.name} sent garbage: {error}"
        except ConnectionError:
            pass
        finally:
            self._is_delivering = False
        return None


@asynccontextmanager
async def kept_alive[K: Supervisor[Any, Any]](
    make: Callable[[int], K], sizes: Sequence[int]
) -> AsyncIterator[K]:
    """Runs a supervisor during the block, and stops it afterwards.

    `make` builds the supervisor from the descriptor of a shared memory file, which holds vectors of
    these `sizes`. An exception in the block or in an event handler is raised as an ExceptionGroup.
    """
    memory_fd = open_memory_file(memory_bytes(sizes))
    try:
        supervisor = make(memory_fd)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(supervisor.keep_alive(), name=supervisor.name)
            try:
                yield supervisor
            finally:
                await supervisor.stop()
    finally:
        os.close(memory_fd)
