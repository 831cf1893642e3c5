"""Caches the replies of a task's code by dialogue history.

Every turn replays its history in a new dialogue, and dialogues are abandoned without notice.
Replies are therefore cached by the digest of their history, and the process keeps the most recently
used attempts. A turn then costs one call. An attempt that was dropped is played again from its
start. Rewards are never cached, since they may be random.
"""

import json
import threading
import time
from collections import OrderedDict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from hashlib import blake2b
from itertools import count

from p2pdiloco.tasks.rl.circuit_breaker import CircuitBreaker
from p2pdiloco.tasks.rl.environments import EnvironmentFailed
from p2pdiloco_daemon.system.waiting import Waiting
from p2pdiloco_daemon.training.rl.user_code.code_process import CodeProcess, Reply

REMEMBERED_BYTES_MAX = 32 << 20
"""The size of the cache, which holds the replies in a thousand trajectories of 8,000 tokens."""
_ENTRY_BYTES = 1000
"""Python's approximate overhead for a reply, beside its text."""


@dataclass(frozen=True, slots=True, eq=False)
class History:
    """A request to the process, and those that came before it in the same attempt."""

    request: Mapping[str, object]
    before: History | None
    key: bytes
    task: bytes
    """The key of the first request, which all trajectories of a group share."""

    @classmethod
    def of(cls, request: Mapping[str, object], before: History | None = None) -> History:
        text = (before.key if before else b"") + json.dumps(request).encode()
        key = blake2b(text, digest_size=16).digest()
        return cls(request, before, key, before.task if before else key)


class ReplyCache:
    """A thread-safe cache of the process's replies. Each wait for one is within `waiting()`."""

    def __init__(self, process: CodeProcess, attempts_max: int, waiting: Waiting) -> None:
        self._process = process
        self._attempts_max = attempts_max
        self._waiting = waiting
        self._breaker = CircuitBreaker(process.code.timeout_s)
        self._reward_breaker = CircuitBreaker(process.code.reward_timeout_s)
        self._lock = threading.Lock()
        self._numbers = count()
        self._attempts: OrderedDict[bytes, int] = OrderedDict()
        """The numbers of the process's attempts, by the key of the history that each has seen."""
        self._dropped: list[int] = []
        self._replies: OrderedDict[bytes, tuple[Reply, int]] = OrderedDict()
        self._num_bytes = 0

    def reply_to(self, history: History) -> Reply:
        """Returns the reply to a history, or raises `EnvironmentFailed`. A failure is not
        remembered, since it may not recur."""
        with self._lock:
            if history.key in self._replies:
                self._replies.move_to_end(history.key)
                return self._replies[history.key][0]
            with _guarded(self._breaker, history.task):
                number, reply = self._play(history, self._waiting)
            self._keep(history.key, number)
            if reply.reply is None:
                self._breaker.rewarded(history.task)
            return reply

    def score(self, group: Sequence[History], completion_ids: Sequence[Sequence[int]]) -> Reply:
        """Returns the scores of these finished histories, or raises `EnvironmentFailed`.

        It does not use `waiting`, since it is called from a thread of its own.
        """
        task = group[0].task
        seed = blake2b(b"".join(history.key for history in group)).hexdigest()
        with self._lock, _guarded(self._reward_breaker, task):
            self._start(nullcontext)
            numbers: list[int] = []
            try:
                for history in group:
                    number = self._attempts.pop(history.key, None)
                    numbers.append(
                        self._play(history, nullcontext)[0] if number is None else number
                    )
                request = {"do": "score", "numbers": numbers, "completion_ids": completion_ids}
                timeout_s = self._process.code.reward_timeout_s
                reply = self._process.ask(
                    request | {"seed": seed}, timeout_s, "rl.reward_timeout_s"
                )
            finally:
                self._dropped += numbers
            self._reward_breaker.rewarded(task)
            return reply

    def _start(self, waiting: Waiting) -> None:
        if not self._process.is_running:
            self._attempts.clear()
            with waiting():
                self._process.start()

    def _play(self, history: History, waiting: Waiting) -> tuple[int, Reply]:
        """Sends the process the requests of the history that none of its attempts has seen.

        Returns the number of the attempt that has then seen them all, and its last reply.
        """
        self._start(waiting)
        unseen = [history]
        before = history.before
        while before and before.key not in self._attempts:
            unseen.append(before)
            before = before.before
        number = self._attempts.pop(before.key) if before else next(self._numbers)
        try:
            for each in reversed(unseen):
                with waiting():
                    reply = self._ask(each, number)
                if reply.reply is None and each is not history:
                    raise self._process.failure(_NOT_DETERMINISTIC)
        except BaseException:
            self._dropped.append(number)
            raise
        return number, reply

    def _ask(self, history: History, number: int) -> Reply:
        dropped = self._dropped
        self._dropped = []
        own = {"number": number, "seed": history.key.hex(), "forget": dropped}
        reply = self._process.ask({**history.request, **own})
        if history.key not in self._replies:
            self._remember(history.key, reply)
        elif self._replies[history.key][0] != reply:
            raise self._process.failure(_NOT_DETERMINISTIC)
        return reply

    def _keep(self, key: bytes, number: int) -> None:
        if key in self._attempts:
            self._dropped.append(self._attempts.pop(key))
        self._attempts[key] = number
        if len(self._attempts) > self._attempts_max:
            self._dropped.append(self._attempts.popitem(last=False)[1])

    def _remember(self, key: bytes, reply: Reply) -> None:
        num_bytes = _ENTRY_BYTES + len(str(reply.reply))
        self._replies[key] = reply, num_bytes
        self._num_bytes += num_bytes
        while self._num_bytes > REMEMBERED_BYTES_MAX:
            self._num_bytes -= self._replies.popitem(last=False)[1][1]


@contextmanager
def _guarded(breaker: CircuitBreaker, task: bytes) -> Iterator[None]:
    """Raises `EnvironmentFailed` if the breaker is open, and tells it of a failure in the block."""
    began_at = time.monotonic()
    if reason := breaker.refusal(task, began_at):
        raise EnvironmentFailed(reason)
    try:
        yield
    except EnvironmentFailed as error:
        breaker.failed(task, str(error), began_at, time.monotonic())
        raise


_NOT_DETERMINISTIC = "a tool or the environment replied differently to the same answers"
