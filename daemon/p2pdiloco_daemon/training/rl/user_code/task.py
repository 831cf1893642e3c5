"""The `Task` of a run that has its own code, as the daemon and the rollout worker see it.

A `Task` gives for each seed a prompt, and an environment that replies to the model's answers until
it ends. `OwnTask` takes the prompts from the rows of the owner's data, unless the code's
environment makes them. Replies come from the owner's Python file, which runs in a `CodeProcess`
behind a `ReplyCache`. So do the rewards, in one call for a whole group (`tasks/rl/scoring.py`).

The caller must have the member's consent to run that code.
"""

import logging
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext
from copy import copy
from functools import cached_property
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
from p2pdiloco.tasks.rl.rules import rl_of, task_of
from p2pdiloco_daemon.system.private_text import private
from p2pdiloco_daemon.system.waiting import Waiting
from p2pdiloco_daemon.training.code_facts import Contents
from p2pdiloco_daemon.training.rl.user_code.code_process import Code, CodeProcess
from p2pdiloco_daemon.training.rl.user_code.contents import (
    CONTENTS_FILE,
    HELD_OUT,
    TRAINING,
    columns_of,
    model_prompt,
    read_row,
)
from p2pdiloco_daemon.training.rl.user_code.reply_cache import History, ReplyCache

NO_REWARD = Failed("every reward is None")

TOLD_AT_ONCE = 5
TELL_EVERY_S = 60.0
"""The first few failures are all logged, and after them at most one per interval."""

logger = logging.getLogger(__name__)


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
    limited rate. Each wait for the code takes place within `waiting()`.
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
        self._replies = ReplyCache(self._process, rl.num_groups_min * (rl.group_size + 1), waiting)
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
            history = History.of(request)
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

    def _prompt(self, row: PromptRow, history: History) -> str | list[Message]:
        """Returns the prompt: from the code if it has an environment, and else from the row."""
        has_reset = self.contents.has_environment
        match self._replies.reply_to(history).reply if has_reset else model_prompt(row):
            case str() as text:
                return text
            case list() as messages:
                return [message for message in messages if isinstance(message, dict)]
        raise self._process.failure("a task has no prompt")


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
        replies: ReplyCache | None,
        failures: _FailureLog,
        history: History,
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
        self.history = History.of({"do": "step", "answer": answer}, self.history)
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
