"""Fetches the result of a finished run from its owner, for a member.

The result has the owner's scores, and names the weights that it has chosen (`run_result.py`).
`ResultFetch.run` polls for it in the background, and must be running for `wait` to see it arrive.
"""

import asyncio
import logging
from contextlib import suppress

from pydantic import ValidationError

from p2pdiloco.errors import PeerError, StoreError
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_daemon.status.findings import Remaining
from p2pdiloco_daemon.status.whole_run import ResultSummary
from p2pdiloco_daemon.system.terminal import ESSENTIAL
from p2pdiloco_daemon.system.waiting import Changes
from p2pdiloco_daemon.training import run_result
from p2pdiloco_daemon.training.run_result import (
    ANSWER_BYTES_MAX,
    RESULT_PATH,
    WEIGHTS_PATH,
    Result,
    ResultAnswer,
    SignedResult,
)
from p2pdiloco_daemon.training.shell.interface import Expected, reason_of
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

logger = logging.getLogger(__name__)


POLL_S = 1.0
"""The pause between two questions, which also tell the owner which result this node has."""
FAILURES_MAX = 5
"""The node stops waiting after so many failures in a row. A single one may be a lost packet."""
RETRY_S = 300.0
"""The pause after that, since each attempt may download weights that a full disk cannot take."""
WAIT_S = 3600.0
"""The longest wait for an owner who keeps evaluating. The final evaluation takes less, even
after a run of a whole night."""


class ResultFetch:
    """Keeps asking the owner for the result while the run is finished, and stores it."""

    def __init__(self, run: SignedSpec, shell: NodeShell) -> None:
        self._run = run
        self._shell = shell
        self._directory = shell.storage.store.directory
        self._held: Result | None = None
        self._held_tag = "none"
        self._is_coming = True
        """Whether the last attempt to fetch the result suggests that it will still come."""
        self._num_failures = 0
        self._is_awaited = False
        self._changes = Changes()

    @property
    def result(self) -> Result | None:
        """The result of the model with which the run has finished, if this node has it."""
        held = self._held
        return held if held and self._shell.finished.is_set() and self._is_ours(held) else None

    def summary(self) -> ResultSummary | None:
        return self.result.summary if self.result else None

    def remaining(self) -> Remaining | None:
        return Remaining.OWNERS_RESULT if self._is_awaited else None

    async def run(self) -> None:
        """Runs until cancelled."""
        await self._restore()
        while True:
            if not self._shell.finished.is_set():
                self._num_failures = 0
                self._changes.notify()
                await self._shell.finished.wait()
            self._is_coming = await self._ask()
            self._changes.notify()
            await asyncio.sleep(POLL_S if self._num_failures < FAILURES_MAX else RETRY_S)

    async def wait(self) -> None:
        """Waits until the node has the result, the owner will not send it, or the run goes on."""

        def is_over() -> bool:
            return bool(self.result) or not (self._is_coming and self._shell.finished.is_set())

        # The owner may have returned since the last question, so one more is asked before the user
        # is told of any wait.
        self._is_coming = self._num_failures < FAILURES_MAX
        with suppress(TimeoutError):
            await asyncio.wait_for(self._changes.until(is_over), 2 * POLL_S)
        if is_over():
            return
        logger.info(
            "the training is over; waiting for the owner's evaluation, which chooses the model ...",
            extra=ESSENTIAL,
        )
        self._is_awaited = True
        try:
            async with asyncio.timeout(WAIT_S):
                await self._changes.until(is_over)
        except TimeoutError:
            logger.warning("the owner's evaluation has taken too long to wait for")
        finally:
            self._is_awaited = False

    async def _restore(self) -> None:
        """Takes the stored result, unless its weights are damaged and have to be fetched again."""
        signed = await asyncio.to_thread(run_result.read_result, self._directory, self._run)
        if signed:
            result = signed.verified(self._run.owner, self._run.run_id)
            with suppress(StoreError):
                await asyncio.to_thread(run_result.read_weights, self._directory, result.weights)
                self._hold(signed, result)

    async def _ask(self) -> bool:
        """Asks the owner once, and returns whether a result is still to be expected."""
        owner = self._shell.node.config.bootstrap_peer
        if owner is None or not self._shell.node.read.is_alive(owner):
            return False
        try:
            path = f"{RESULT_PATH}/{self._held_tag}"
            body = await self._shell.exchange.get(owner, path, ANSWER_BYTES_MAX)
            answer = ResultAnswer.model_validate_json(body)
            if answer.result:
                await self._take(owner, answer.result)
        except (*Expected, ValidationError) as error:
            self._num_failures += 1
            if self._num_failures == FAILURES_MAX and not self.result:
                logger.warning("the run's result cannot be fetched: %s", reason_of(error))
            return self._num_failures < FAILURES_MAX
        self._num_failures = 0
        return answer.is_coming

    async def _take(self, owner: str, signed: SignedResult) -> None:
        """Stores the result, after any weights that it has. Raises one of `Expected`."""
        result = signed.verified(self._run.owner, self._run.run_id)
        if not self._is_ours(result):
            raise PeerError("the owner has finished with another model than this node")
        if result.weights:
            await self._fetch_weights(owner, result)
        await asyncio.to_thread(run_result.write_result, self._directory, signed)
        self._hold(signed, result)

    async def _fetch_weights(self, owner: str, result: Result) -> None:
        """Fetches those fragments of the chosen weights that the directory lacks."""
        fragments = self._shell.storage.replica.fragments
        if len(result.weights) != len(fragments):
            raise PeerError(f"the result has {len(result.weights)} of {len(fragments)} fragments")
        self._held = None  # The weights of an earlier result are about to be replaced.
        self._held_tag = "none"
        await asyncio.to_thread(run_result.remove_result, self._directory)
        for fragment, digest in zip(fragments, result.weights, strict=True):
            place = (self._directory, fragment.index)
            if await asyncio.to_thread(run_result.mapped_weights, *place, digest) is None:
                path = f"{WEIGHTS_PATH}/{digest}"
                fetched = await self._shell.exchange.fetch([owner], path, 4 * fragment.size, digest)
                await asyncio.to_thread(run_result.write_weights, *place, fetched.data)

    def _hold(self, signed: SignedResult, result: Result) -> None:
        self._held = result
        self._held_tag = signed.tag

    def _is_ours(self, result: Result) -> bool:
        return result.is_of(head.digest for head in self._shell.node.read.heads())
