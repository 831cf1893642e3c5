"""Makes the answers that a model generates obey a JSON schema.

Before each token, the engine asks the answer's constraint which tokens may follow. A child process
computes that mask with llguidance.

The process starts when the first schema arrives. If a schema kills it, the next query starts a new
process, in which the other answers continue.
"""

import signal
import socket
import subprocess
import tempfile
from array import array
from collections import deque
from collections.abc import Collection, Sequence
from contextlib import suppress
from importlib.util import find_spec
from itertools import count

import numpy as np
import torch
from torch import Tensor
from transformers import PreTrainedTokenizerBase

from p2pdiloco_daemon.system.processes.channel import MessageReader, pack
from p2pdiloco_daemon.system.processes.parent_death import bound_command
from p2pdiloco_daemon.training.rl.worker.grammar.messages import Advance, Allowed, Forget

ANSWER_S = 2.0
"""The processor time that a schema may take for an answer, during which the worker stands still.
A usual schema is compiled in a few milliseconds."""
TOKEN_S = 0.05
"""Each token of the answer adds this much to the limit. A mask usually takes less than a
millisecond."""
REPLY_S = 60.0
"""The deadline of the process's start and of its replies, which allows for a busy machine."""
COSTLY_SCHEMAS_KEPT = 8
"""How many schemas that have killed the process are remembered, and refused at once."""

_MODULE = "p2pdiloco_daemon.training.rl.worker.grammar.matchers"
_TOO_COSTLY = "it takes too much time or memory; simplify its patterns and references"
_KILLED = "the process that enforces it was killed; ask again"


class Grammars:
    """Makes the constraints of one model."""

    def __init__(
        self, tokenizer: PreTrainedTokenizerBase, end_tokens: Collection[int], vocabulary: int
    ) -> None:
        """Starts no process yet.

        `vocabulary` is the number of logits, which may differ from the tokenizer's size.
        """
        self.vocabulary = vocabulary
        self._tokenizer = tokenizer
        self._end_tokens = sorted(end_tokens)
        self._process: _Process | None = None
        self._num_told: dict[int, int] = {}
        """The number of tokens that the present process knows of each answer."""
        self._costly: deque[str] = deque(maxlen=COSTLY_SCHEMAS_KEPT)
        self._ids = count()

    def constraint(self, schema: str) -> JsonConstraint:
        """Returns the constraint of one answer. Raises ValueError if it cannot be enforced."""
        constraint = JsonConstraint(self, next(self._ids), schema)
        constraint.allowed(())  # This compiles the schema, to find its errors now.
        constraint.release()  # A request that waits for its turn needs no matcher.
        if constraint.failure:
            raise ValueError(constraint.failure)
        return constraint

    def ask(self, number: int, schema: str, answer: Sequence[int], limit_s: float) -> Allowed:
        """Returns the tokens that may follow the answer whose id is `number`, or an error."""
        if schema in self._costly:
            return Allowed(error=_TOO_COSTLY)
        try:
            process = self._running_process()
        except (OSError, EOFError, ValueError) as error:
            return Allowed(error=str(error) or "the process that enforces it did not start")
        # This is None for an answer that is new to the process, which then gets all of it.
        num_told = self._num_told.get(number)
        tokens = array("i", answer[num_told:]).tobytes()
        self._num_told[number] = len(answer)
        try:
            process.send(Advance(number, schema if num_told is None else "", tokens, limit_s))
            return process.receive()
        except (OSError, EOFError) as error:
            was_killed = not isinstance(error, TimeoutError) and process.was_killed()
            self.close()
            if was_killed:
                return Allowed(error=_KILLED)
            self._costly.append(schema)
            return Allowed(error=_TOO_COSTLY)

    def forget(self, number: int) -> None:
        if self._num_told.pop(number, None) is not None and self._process:
            with suppress(OSError):  # The next question finds that the process has ended.
                self._process.send(Forget(number))

    def close(self) -> None:
        if self._process:
            self._process.close()
        self._process = None
        self._num_told.clear()

    def _running_process(self) -> _Process:
        if self._process is None or self._process.has_ended:
            self.close()
            self._process = _Process(self._tokenizer_json(), self._end_tokens)
        return self._process

    def _tokenizer_json(self) -> str:
        if find_spec("llguidance") is None:
            raise ValueError("the package llguidance is missing, which needs glibc 2.31 or newer")
        backend = getattr(self._tokenizer, "backend_tokenizer", None)
        if backend is None or not self._end_tokens:
            raise ValueError("the model needs a tokenizer.json and an end token for that")
        return str(backend.to_str())


class JsonConstraint:
    """The JSON `Constraint` of one answer.

    Once it has a `failure`, it allows every token, and its request must be cancelled.
    """

    def __init__(self, grammars: Grammars, number: int, schema: str) -> None:
        self.failure = ""
        self._grammars = grammars
        self._number = number
        self._schema = schema
        self._spent_s = 0.0

    def allowed(self, answer: Sequence[int]) -> Tensor:
        vocabulary = self._grammars.vocabulary
        limit_s = max(TOKEN_S, ANSWER_S + TOKEN_S * len(answer) - self._spent_s)
        reply = self._grammars.ask(self._number, self._schema, answer, limit_s)
        self._spent_s += reply.spent_s
        bits = np.unpackbits(np.frombuffer(reply.mask, np.uint8), bitorder="little")[:vocabulary]
        if not bits.any():
            cause = reply.error or "the model has no token that fits it"
            self.failure = f"the JSON schema cannot be enforced: {cause}"
            return torch.ones(vocabulary, dtype=torch.bool)
        return torch.from_numpy(np.pad(bits, (0, vocabulary - len(bits))).astype(bool))

    def release(self) -> None:
        """Frees the answer's matcher. A later call of `allowed` creates a new one."""
        self._grammars.forget(self._number)


class _Process:
    """One grammar process. Calls raise OSError or EOFError once it has ended or hangs."""

    def __init__(self, tokenizer_json: str, end_tokens: Sequence[int]) -> None:
        """Returns once the process is ready. Raises ValueError if it cannot read the tokenizer."""
        self._reader: MessageReader[Allowed] = MessageReader([Allowed])
        self._socket, theirs = socket.socketpair()
        self._socket.settimeout(REPLY_S)
        with theirs, tempfile.TemporaryFile() as file:
            file.write(tokenizer_json.encode())
            file.seek(0)
            self._child = subprocess.Popen(
                bound_command(_MODULE, *map(str, (theirs.fileno(), *end_tokens))),
                stdin=file,
                stdout=subprocess.DEVNULL,
                pass_fds=(theirs.fileno(),),
            )
        try:
            if error := self.receive().error:
                raise ValueError(error)
        except BaseException:
            self.close()
            raise

    @property
    def has_ended(self) -> bool:
        return self._child.poll() is not None

    def was_killed(self) -> bool:
        """Waits for the process to end, and returns whether it was killed from outside.

        Its own limits end it with signals other than SIGKILL.
        """
        with suppress(subprocess.TimeoutExpired):
            self._child.wait(REPLY_S)
        return self._child.returncode == -signal.SIGKILL

    def send(self, command: Advance | Forget) -> None:
        self._socket.sendall(pack(command))

    def receive(self) -> Allowed:
        while not (replies := self._reader.receive(self._socket)):
            pass
        return replies[0]

    def close(self) -> None:
        self._socket.close()
        self._child.kill()
        with suppress(subprocess.TimeoutExpired):
            self._child.wait(REPLY_S)
