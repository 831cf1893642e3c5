"""The `Task` of a run that has its own code, as the daemon and the rollout worker see it.

A `Task` gives for each seed a prompt, and an environment that replies to the model's answers until
it ends. `OwnTask` takes the prompts from the rows of the owner's data, unless the code's
environment makes them. Replies come from the owner's Python file, which runs in a `CodeProcess`
behind a `_ReplyCache`. So do the rewards, in one call for a whole group (`tasks/rl/scoring.py`).

The caller must have the member's consent to run that code.
"""

import json
import logging
import shutil
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, nullcontext
from copy import copy
from dataclasses import dataclass
from functools import cached_property
from hashlib import blake2b
from itertools import count
from pathlib import PurePath
from typing import cast

from pydantic import JsonValue

from p2pdiloco.data.records import MODEL_PROMPT, MODEL_TOOLS, Message, PromptRow
from p2pdiloco.errors import UserError, one_line
from p2pdiloco.spec import RlSpec, RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks.rl.environments import (
    REWARD_MAX,
    SCORES_MAX,
    Completion,
    Dialogue,
    Ended,
    EnvironmentFailed,
    Failed,
    Finished,
    Observed,
    Replied,
    Task,
)
from p2pdiloco.tasks.rl.outages import CircuitBreaker
from p2pdiloco.tasks.rl.rules import rl_of, task_of
from p2pdiloco_daemon.system.private_text import private
from p2pdiloco_daemon.system.waiting import Waiting
from p2pdiloco_daemon.training.code_facts import Contents
from p2pdiloco_daemon.training.rl.user_code.code_process import Code, CodeProcess, Reply
from p2pdiloco_daemon.training.rl.user_code.contents import (
    CONTENTS_FILE,
    HELD_OUT,
    TRAINING,
    columns_of,
    model_prompt,
    read_row,
)

logger = logging.getLogger(__name__)

NO_REWARD = Failed("every reward is None or NaN")

TOLD_AT_ONCE = 5
TELL_EVERY_S = 60.0
"""The first few failures are all logged, and after them at most one per interval."""

REMEMBERED_BYTES_MAX = 32 << 20
"""The size of the cache, which holds the replies in a thousand trajectories of 8,000 tokens."""
_ENTRY_BYTES = 1000
"""Python's approximate overhead for a reply, beside its text."""

_NOT_DETERMINISTIC = "a tool or the environment replied differently to the same answers"


@contextmanager
def open_rl_task(spec: RunSpec, files: RunFiles, *, held_out: bool = False) -> Iterator[Task]:
    """Opens the task of any RL run.

    With `held_out`, seeds pick the rows that training never draws. In a task without rows, only the
    seeds distinguish held-out tasks.
    """
    if spec.code_digest is None:
        yield task_of(spec)
        return
    with closing(OwnTask(rl_of(spec), code_of(spec, files), held_out=held_out)) as task:
        yield task


def code_of(spec: RunSpec, files: RunFiles) -> Code:
    assert spec.code_digest, "the run has no code"
    return limited(rl_of(spec), files, spec.code_digest)


def limited(rl: RlSpec, files: RunFiles, digest: str) -> Code:
    """Returns the code among these files, with the spec's limits."""
    return Code(
        path=files.code,
        digest=digest,
        name=PurePath(rl.code or "").name[:100],
        timeout_s=rl.code_timeout_s,
        reward_timeout_s=rl.reward_timeout_s,
        memory_mb=rl.code_memory_mb,
        scratch=files.task_scratch,
    )


def require_loadable(code: Code) -> None:
    """Removes the scratch files of earlier processes. Raises UserError unless the code starts."""
    shutil.rmtree(code.scratch, ignore_errors=True)
    try:
        with closing(CodeProcess(code)) as process:
            process.start()
    except EnvironmentFailed as error:
        raise UserError(
            f"the run's code does not start on this machine: {error}; if it needs a package, "
            "install the version that the owner has, and join again"
        ) from error


class OwnTask:
    """A task in the owner's code. It reads no file and starts no process before its first use.

    Seed s selects row s modulo the number of rows. `tell` receives the causes of failures, at a
    limited rate. Each wait for the code is within `waiting()`, which frees the worker's device.
    """

    def __init__(
        self,
        rl: RlSpec,
        code: Code,
        *,
        held_out: bool = False,
        tell: Callable[[str], None] = logger.warning,
        waiting: Waiting = nullcontext,
    ) -> None:
        self._folder = code.path.parent
        self._part = HELD_OUT if held_out else TRAINING
        self._process = CodeProcess(code)
        # The process may keep a whole step's dialogues open, and one more for each group.
        self._replies = _ReplyCache(self._process, rl.num_groups_min * (rl.group_size + 1), waiting)
        self._failures = _FailureLog(tell)
        self._step = 0

    @cached_property
    def contents(self) -> Contents:
        """What the owner's check found in the code and the rows, as the run's files record it."""
        return Contents.model_validate_json((self._folder / CONTENTS_FILE).read_bytes())

    def at_step(self, step: int) -> OwnTask:
        """Returns a copy on the same process, in which `trainer_state.global_step` is `step`."""
        task = copy(self)
        task._step = step
        return task

    def begin(self, seed: int) -> Dialogue:
        """Starts the dialogue of a seed. Raises `EnvironmentFailed`."""
        try:
            stored = self._stored_row(seed)
            row = columns_of(stored)
            # The process ignores the key "of". That key gives different digests to seeds that share
            # a row, and so their own cached replies and random numbers.
            request = {"do": "begin", "row": row, "global_step": self._step, "of": seed}
            if self.contents.has_environment and MODEL_PROMPT in stored:
                request["model_prompt"] = stored[MODEL_PROMPT]
            history = _History.of(request)
            prompt = self._prompt(stored, history)
        except EnvironmentFailed as error:
            self._failures.add(str(error))
            raise
        tools = self.contents.tools or stored.get(MODEL_TOOLS) or []
        assert isinstance(tools, list)
        may_reply = self.contents.has_environment or bool(self.contents.tools)
        replies = self._replies if may_reply else None
        return _Dialogue(replies, self._failures, history, prompt, tools)

    def row_of(self, seed: int) -> PromptRow:
        """Returns a seed's row, with None in the columns that only other rows fill, as in a
        dataset."""
        return columns_of(self._stored_row(seed))

    def _stored_row(self, seed: int) -> PromptRow:
        try:
            contents = self.contents
            is_held_out = self._part == HELD_OUT
            num_rows = contents.num_held_out_rows if is_held_out else contents.num_training_rows
            row = read_row(self._folder, self._part, seed % num_rows) if num_rows else {}
        except (OSError, TypeError, ValueError) as error:
            cause = f"{self._folder} is damaged ({one_line(error)}); a restart fetches it again"
            raise EnvironmentFailed(cause) from error
        return dict.fromkeys(contents.columns) | row

    def score(self, group: Sequence[Finished]) -> list[Ended | Failed]:
        """Calls the reward functions on dialogues of this task. An error loses them all."""
        histories = [cast(_Dialogue, each.dialogue).history for each in group]
        try:
            reply = self._replies.score(histories, [each.completion_ids for each in group])
        except EnvironmentFailed as error:
            self._failures.add(str(error), len(group))
            return [Failed(str(error))] * len(group)
        outcomes = list(map(self._outcome, reply.totals, reply.scores, strict=True))
        for outcome in outcomes:
            if isinstance(outcome, Failed):
                self._failures.add(outcome.reason)
        return outcomes

    def close(self) -> None:
        self._process.close()

    def _outcome(self, total: float | None, scores: Sequence[float | None]) -> Ended | Failed:
        if total is None:
            return NO_REWARD
        if abs(total) > REWARD_MAX:
            cause = f"the reward {total:g} is beyond {REWARD_MAX:g}"
            return Failed(str(self._process.failure(cause)))
        shown = (each if abs(each or 0) <= REWARD_MAX else None for each in scores[:SCORES_MAX])
        return Ended(total, tuple(shown))

    def _prompt(self, row: PromptRow, history: _History) -> str | list[Message]:
        """Returns the prompt: from the code if it has an environment, and else from the row."""
        has_reset = self.contents.has_environment
        match self._replies.reply_to(history).reply if has_reset else model_prompt(row):
            case str() as text:
                return text
            case list() as messages:
                return [message for message in messages if isinstance(message, dict)]
        raise self._process.failure("a task has no prompt")


@dataclass(frozen=True, slots=True, eq=False)
class _History:
    """A request to the process, and those that came before it in the same attempt."""

    request: Mapping[str, object]
    before: _History | None
    key: bytes
    task: bytes
    """The key of the first request, which all trajectories of a group share."""

    @classmethod
    def of(cls, request: Mapping[str, object], before: _History | None = None) -> _History:
        text = (before.key if before else b"") + json.dumps(request).encode()
        key = blake2b(text, digest_size=16).digest()
        return cls(request, before, key, before.task if before else key)


class _ReplyCache:
    """A thread-safe cache of the process's replies. Each wait for one is within `waiting()`.

    To play a turn, a worker replays all earlier answers in a new dialogue, and abandons that
    afterwards. Replies are therefore cached by the digest of their history.

    An *attempt* is an environment that lives in the process, under a number. The most recently used
    attempts are kept, so that a turn continues one and costs a single call. An attempt that was
    dropped is played again from its start. Rewards are never cached, since they may be random.
    """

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
        """The attempts that the next request tells the process to forget."""
        self._replies: OrderedDict[bytes, tuple[Reply, int]] = OrderedDict()
        self._num_bytes = 0

    def reply_to(self, history: _History) -> Reply:
        """Returns the reply to a history, or raises `EnvironmentFailed`. A failure is not
        remembered, since it may not recur."""
        with self._lock:
            if history.key in self._replies:
                self._replies.move_to_end(history.key)
                return self._replies[history.key][0]
            with _guarded(self._breaker, history.task):
                number, reply = self._play(history, self._waiting)
            self._keep_attempt(history.key, number)
            if reply.reply is None:  # The code has brought a trajectory to its end, so it works.
                self._breaker.rewarded(history.task)
            return reply

    def score(self, group: Sequence[_History], completion_ids: Sequence[Sequence[int]]) -> Reply:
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

    def _play(self, history: _History, waiting: Waiting) -> tuple[int, Reply]:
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

    def _ask(self, history: _History, number: int) -> Reply:
        dropped = self._dropped
        self._dropped = []
        own = {"number": number, "seed": history.key.hex(), "forget": dropped}
        reply = self._process.ask({**history.request, **own})
        if history.key not in self._replies:
            self._cache_reply(history.key, reply)
        elif self._replies[history.key][0] != reply:
            raise self._process.failure(_NOT_DETERMINISTIC)
        return reply

    def _keep_attempt(self, key: bytes, number: int) -> None:
        if key in self._attempts:
            self._dropped.append(self._attempts.pop(key))
        self._attempts[key] = number
        if len(self._attempts) > self._attempts_max:
            self._dropped.append(self._attempts.popitem(last=False)[1])

    def _cache_reply(self, key: bytes, reply: Reply) -> None:
        num_bytes = _ENTRY_BYTES + len(str(reply.reply))
        self._replies[key] = reply, num_bytes
        self._num_bytes += num_bytes
        while self._num_bytes > REMEMBERED_BYTES_MAX:
            self._num_bytes -= self._replies.popitem(last=False)[1][1]


class _FailureLog:
    """Reports failures of the code, at a limited rate."""

    def __init__(self, tell: Callable[[str], None]) -> None:
        self._tell = tell
        self._num_failures = 0
        self._num_lost = 0
        self._told_at = 0.0

    def add(self, cause: str, num_trajectories: int = 1) -> None:
        self._num_failures += 1
        self._num_lost += num_trajectories
        if self._num_failures <= TOLD_AT_ONCE or time.monotonic() >= self._told_at + TELL_EVERY_S:
            self._told_at = time.monotonic()
            what = "a trajectory" if num_trajectories == 1 else f"{num_trajectories} trajectories"
            self._tell(f"the task's code lost {what} ({self._num_lost:,} so far): {private(cause)}")


class _Dialogue:
    """A `Dialogue` whose replies come from the owner's code. Its reward comes from `score`.

    `replies` is None if the code has neither tools nor an environment, so that one answer ends it.
    """

    def __init__(
        self,
        replies: _ReplyCache | None,
        failures: _FailureLog,
        history: _History,
        prompt: str | Sequence[Message],
        tools: Sequence[JsonValue],
    ) -> None:
        self.prompt = prompt
        self.tools = tools
        self._replies = replies
        self._failures = failures
        self.history = history

    def step(self, completion: Completion) -> Observed | Replied | Ended | Failed:
        answer = {"text": completion.text, "message": completion.message}
        self.history = _History.of({"do": "step", "answer": answer}, self.history)
        try:
            reply = self._replies.reply_to(self.history).reply if self._replies else None
        except EnvironmentFailed as error:
            self._failures.add(str(error))
            return Failed(str(error))
        if reply is None:
            return Ended(0.0)
        return Observed(reply) if isinstance(reply, str) else Replied(reply)

    def truncate(self) -> Ended:
        return Ended(0.0)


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
