"""The rollout worker's end of the control socket to the daemon."""

import select
import socket
import threading
from contextlib import suppress
from typing import get_args

from p2pdiloco_daemon.system.processes.channel import ChannelError, MessageReader, pack
from p2pdiloco_daemon.training.rl.worker.messages import Command, Message, Noted, Start, Stop

IDLE_S = 1.0
"""An idle worker checks this often whether it has work that no command announces: the death of its
backend's server, or held-out tasks that have waited for the learner."""


class WorkerSocket:
    """Sends block, which is safe as the daemon always reads. Raises EOFError once that is gone."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._reader: MessageReader[Command] = MessageReader(get_args(Command))
        self._sending = threading.Lock()
        """Any thread that runs a pass may call `beat` while the worker loads."""

    def receive_start(self) -> Start:
        """Receives the first command. The daemon sends nothing more before `Ready`, unless it stops
        the worker."""
        while not (commands := self.commands(wait=True)):
            pass
        match commands:
            case [Start() as start]:
                return start
            case [Start(), Stop()]:
                raise EOFError
        raise ChannelError(f"expected Start and nothing else, got {commands!r:.80}")

    def commands(self, *, wait: bool) -> list[Command]:
        """Returns the received commands. With `wait`, it waits up to `IDLE_S` for one.

        A large command is read in one call, since the learner may take a step between two calls.
        """
        commands: list[Command] = []
        while not commands and select.select([self._socket], [], [], IDLE_S if wait else 0)[0]:
            commands = self._reader.receive(self._socket)
        return commands

    def post(self, message: Message) -> None:
        try:
            with self._sending:
                self._socket.sendall(pack(message))
        except ConnectionError as error:
            raise EOFError from error

    def beat(self) -> None:
        """Tells the daemon's watchdog that the worker makes progress, by a note without a text."""
        with suppress(EOFError):  # The next command or message finds that out too.
            self.post(Noted(""))

    def close(self) -> None:
        self._socket.close()
