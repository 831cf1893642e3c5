"""Schedules held-out evaluation, and passes each score on to the curves and the best model."""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from p2pdiloco.errors import StoreError, UserError
from p2pdiloco.learn.early_stopping import is_clearly_better, scores_since
from p2pdiloco.node import Node
from p2pdiloco.optim.fragment_state import FragmentState
from p2pdiloco.optim.merge import Vector
from p2pdiloco.protocol.state import Condition
from p2pdiloco_daemon.first_peer.best_keeper import BestKeeper, is_void
from p2pdiloco_daemon.first_peer.best_model import Scale, ScoredModel
from p2pdiloco_daemon.first_peer.curves import CurveWriter
from p2pdiloco_daemon.first_peer.directory import SCORES_FILE, write_model
from p2pdiloco_daemon.first_peer.retention import KEPT_SHARE, CheckpointRetention
from p2pdiloco_daemon.first_peer.scores import Scores, read_scores
from p2pdiloco_daemon.first_peer.scoring import Findings, GaveWay, NotEnoughMemory, ScoreOptions
from p2pdiloco_daemon.learner.messages import Measured
from p2pdiloco_daemon.shell.interface import Expected, reason_of
from p2pdiloco_daemon.shell.running_average import RunningAverage
from p2pdiloco_daemon.status.whole_run import Evaluation, LossJump
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.storage.write_budget import CHECKPOINT_SHARE

DUTY_CYCLE = 0.03
"""The share of time for evaluations in a child, start included. A learner has `score_budget`."""
PAUSE_MIN_S = 60.0
"""The shortest time between two evaluations, and before the first."""
PAUSE_SHARE = 0.1
"""A learner may evaluate sooner once this share is merged, so that a short run has a curve."""
POLL_S = 1.0
JUMP_SHARE, JUMP_MIN = 0.1, 0.05
"""A loss has jumped if it exceeds the best kept one by this share, and by this many nats."""

Score = Callable[[Sequence[Vector], ScoreOptions], Awaitable[Findings]]
"""A function that evaluates anchors, like `scoring.examine`."""

logger = logging.getLogger(__name__)


class Evaluator:
    """Evaluates the model, or its `average`. The constructor reads the directory, and blocks."""

    def __init__(
        self,
        directory: Path,
        node: Node,
        storage: NodeStorage,
        curves: CurveWriter,
        scale: Scale,
        average: RunningAverage | None = None,
        retention: CheckpointRetention | None = None,
    ) -> None:
        self.problem: str | None = None
        self._average, self._retention, self._scale = average, retention, scale
        self._node, self._storage, self._curves = node, storage, curves
        self._path, self._scores = directory / SCORES_FILE, read_scores(directory)
        share = CHECKPOINT_SHARE - (KEPT_SHARE if retention else 0.0)
        self._keeper = BestKeeper(directory, storage, share)
        self._failed: tuple[str, ...] = ()
        """The digests of the model that could not be evaluated last."""
        self._diverged_in: int | None = None
        """The epoch of the last model, if its loss was not finite."""
        self._compared: tuple[str, ...] = ()
        """The digests of the final model whose samples this process has tried to make."""
        self._comparison_problem: str | None = None

    @property
    def best(self) -> ScoredModel | None:
        return self._keeper.scored

    @property
    def is_up_to_date(self) -> bool:
        """Whether the model that is held has been evaluated, or the attempt has failed."""
        states = self._unscored()
        return not states or _digests(states) == self._failed

    @property
    def num_scores_since_best(self) -> int:
        scored_at, end = (tokens for tokens, _ in self._scores.curve), self._node.state.end_tokens
        return scores_since(self.best.tokens, scored_at, end) if self.best else 0

    def status(self) -> Evaluation:
        is_final = self._is_finished and self._is_scored(self._held())
        return replace(
            self._scores.status(self.best, self._scale, is_final),
            problem=self.problem,
            jump=self._jump(),
            earlier_model=self._earlier_model(),
            comparison_problem=self._comparison_problem,
        )

    async def save_choice(self) -> None:
        """Waits until `export` can read that an earlier model is better, since no later score
        repairs a write that has failed."""
        while self._earlier_model():
            try:
                await self._storage.disk.run(write_model, self._path, self._scores)
                return
            except StoreError as error:
                logger.warning("the export waits for the evaluation: %s", error)
                await asyncio.sleep(PAUSE_MIN_S)

    def _earlier_model(self) -> str | None:
        best, scale = self.best, self._scale
        if not (best and self._is_finished and self._scores.beaten == self._place(self._held())):
            return None
        score = scale.words(best.loss) + scale.and_accuracy(best.accuracy)
        share = best.tokens / max(1, self._node.strategy.tokens_merged)
        return f"the model at {share:.0%} of the run was clearly better ({score}), and is exported"

    def _place(self, states: Sequence[FragmentState]) -> tuple[int, int]:
        return self._node.state.epoch, sum(state.version for state in states)

    def _compare_with_best(self, states: Sequence[FragmentState], last: Measured) -> None:
        """Notes for `export` if the best model beats this one. A reward is too noisy for that, and
        a model from before a rollback may be what the owner has undone."""
        best, state = self.best, self._node.state
        if not (best and best.epoch == state.epoch and state.config.features.exports_best):
            return
        if not self._scale.is_reward and is_clearly_better(
            best.loss, best.accuracy, last.loss, last.accuracy
        ):
            self._scores = self._scores.model_copy(update={"beaten": self._place(states)})
            self._storage.disk.save("scores", write_model, self._path, self._scores)

    def _jump(self) -> LossJump | None:
        kept, newest = self._retention.best if self._retention else None, self._scores.newest
        if kept is None or kept.loss is None or self._scale.is_reward:
            return None
        epoch, most = self._node.state.epoch, kept.loss + max(JUMP_MIN, JUMP_SHARE * kept.loss)
        jump = partial(LossJump, kept_version=kept.version, kept_loss=kept.loss)
        if self._diverged_in == epoch:
            return jump(loss=None)
        has_jumped = newest and newest.epoch == epoch and newest.loss > most
        return jump(loss=newest.loss) if newest and has_jumped else None

    async def run(
        self,
        score: Score,
        must_wait: Callable[[], bool] = lambda: False,
        uses_learner: Callable[[], bool] = lambda: False,
    ) -> None:
        """Evaluates the base and new models unless they `must_wait`, and the final one at once. A
        learner gets one model at a time, and the base first, since the result needs it anyway."""
        now = asyncio.get_running_loop().time
        due_at, epoch = now() + PAUSE_MIN_S, self._node.state.epoch
        tried_tokens = self._node.strategy.tokens_merged
        awaits_base = self._scores.base is None
        while True:
            await asyncio.sleep(POLL_S)
            self._keeper.drop_if_void(self._node.state)
            if self._is_finished:
                self._storage.disk.save_deferred(ignores_budget=True)
            if epoch != self._node.state.epoch:  # the owner wants to see the rollback's effect
                due_at, epoch = now(), self._node.state.epoch
            if must_wait() and not self._is_finished:  # waiting must not count as evaluating
                due_at = min(due_at, now() + PAUSE_MIN_S)  # the next scorer has its own speed
                continue
            is_final = self._is_finished and not self.is_up_to_date
            tokens, end = self._node.strategy.tokens_merged, self._node.state.end_tokens or math.inf
            is_due, in_learner = now() >= due_at, uses_learner()
            if in_learner:
                is_due = not awaits_base and (is_due or tokens >= tried_tokens + PAUSE_SHARE * end)
            is_due = is_due and self._node.condition is not Condition.FINISHING
            states = self._unscored()
            is_due = is_due and (self._average is None or self._average.can_add(states))
            is_due = is_due and (self._retention is None or self._retention.candidate() is not None)
            if states and (is_final or is_due):
                started = now()
                await self._evaluate(states, score)
                spacing_s = 0.0 if in_learner else (now() - started) / DUTY_CYCLE
                due_at, tried_tokens = max(now() + PAUSE_MIN_S, started + spacing_s), tokens
            elif awaits_base and self._is_under_way():
                awaits_base = False  # after a failure, it goes with the next model
                await self._evaluate_base(score)

    def _is_under_way(self) -> bool:
        """Whether any learner has loaded. One on this machine has then measured its memory."""
        state = self._node.state
        trains = any(beat.step_s or beat.is_loaded for _, beat in state.membership.ready(state.now))
        return trains and self._node.condition is Condition.FOLLOWING

    @property
    def _is_finished(self) -> bool:
        return self._node.condition is Condition.FINISHED

    def _held(self) -> list[FragmentState]:
        """Returns the held states, if they are a whole merged model. Only a final model may have
        fragments of version 0: an observer of gossip copies them one by one."""
        replica = self._storage.replica
        states = [state for p in replica.fragments if (state := replica.state(p.index))]
        merged = any if self._is_finished else all
        is_whole = len(states) == len(replica.fragments)
        return states if is_whole and merged(state.version for state in states) else []

    def _unscored(self) -> list[FragmentState]:
        """Returns the held model if it lacks a score, or is final and lacks its samples."""
        states = self._held()
        is_compared = self._scores.samples is not None or self._compared == _digests(states)
        return [] if self._is_scored(states) and (is_compared or not self._is_finished) else states

    def _is_scored(self, states: Sequence[FragmentState]) -> bool:
        newest = self._scores.newest
        return bool(self.best and newest and newest.digests == _digests(states))

    async def _evaluate_base(self, score: Score) -> None:
        try:
            if self._scores.base is None:
                await self._score((), score, self._is_finished)
        except Expected as error:
            self._report_comparison_failure(reason_of(error))

    def _take_base(self, base: Measured) -> None:
        if not math.isfinite(base.loss):
            self._report_comparison_failure(f"its loss is {base.loss}")
            return
        self._keep(self._scores.model_copy(update={"base": base}), 0, base)
        logger.info("%s before training", self._scale.words(base.loss))

    def _report_comparison_failure(self, reason: str) -> None:
        self._comparison_problem = f"the comparison with the base model failed: {reason}"
        logger.warning("%s", self._comparison_problem)

    def _keep(self, scores: Scores, tokens: int, measured: Measured) -> None:
        self._scores, disk = scores.with_precision(measured, self._scores), self._storage.disk
        disk.save("scores", write_model, self._path, self._scores)
        disk.save("curves", self._curves.add, tokens, self._scores.scalars(measured, self._scale))

    async def _evaluate(self, states: Sequence[FragmentState], score: Score) -> None:
        anchors, is_final = [state.anchor for state in states], self._is_finished
        versions, digests = tuple(state.version for state in states), _digests(states)
        tokens, epoch = self._node.strategy.tokens_merged, self._node.state.epoch
        candidate = self._retention.candidate() if self._retention else None
        try:
            if averaged := self._average and await self._average.up_to(states):
                anchors = [each.values for each in averaged]
            if (findings := await self._score(anchors, score, is_final)) is None:
                return
            assert findings.merged
            loss = findings.merged.loss
            await self._rescore_in(findings.merged.precision, score)
            if not math.isfinite(loss):
                self._diverged_in = epoch
                self._compare_with_best(states, findings.merged)
                raise UserError(f"its loss is {loss}")
            scored = ScoredModel(
                versions=versions,
                digests=digests,
                tokens=tokens,
                **findings.merged._asdict(),
                is_average=any(each.average.num_samples > 1 for each in averaged or ()),
                epoch=epoch,
            )
            if is_void(scored, self._node.state) or epoch != self._node.state.epoch:
                return
            if self._retention and candidate:
                self._retention.offer(candidate, loss)
            if self.best is None or loss < self.best.loss:
                await self._keeper.keep(scored, anchors, at_once=self._is_finished)
        except Expected as error:
            self._fail(states, error)
            return
        scores = self._scores.followed_by(scored)
        if is_final and not findings.problem:
            scores = scores.model_copy(update={"samples": findings.samples})
        self._diverged_in, self.problem, self._compared = None, None, digests if is_final else ()
        self._keep(scores, tokens, findings.merged)
        self._compare_with_best(states, findings.merged)
        assert self.best
        words, best = self._scale.words(loss), self._scale.of(self.best.loss)
        accuracy = self._scale.and_accuracy(scored.accuracy)
        logger.info("%s%s at %d tokens; best %.4f", words, accuracy, tokens, best)
        if self._jump():
            logger.warning("the loss has jumped; `p2pdiloco rollback --best` takes the run back")

    async def _rescore_in(self, precision: str, score: Score) -> None:
        """Evaluates the best model and the base again, if their scores are of another precision."""
        if any(each and each.precision != precision for each in (self.best, self._scores.newest)):
            logger.warning("results are in %s now, so the best model is evaluated again", precision)
            best, anchors = await self._keeper.read()
            if best:
                measured = (await score(anchors, ScoreOptions(is_urgent=self._is_finished))).merged
                if not (measured and measured.precision == precision):
                    raise UserError("the precision of the evaluation has changed again")
                is_finite = math.isfinite(measured.loss)
                best = best.model_copy(update=measured._asdict()) if is_finite else None
            self._scores = self._scores.model_copy(update={"newest": None})
            if self._retention:
                await self._retention.reset_scores(best)
            if best:
                await self._keeper.keep(best, anchors, at_once=self._is_finished)
            else:
                self._keeper.scored = None
        if self._scores.base and self._scores.base.precision != precision:
            self._scores = self._scores.model_copy(update={"base": None})
            await self._evaluate_base(score)

    def _fail(self, states: Sequence[FragmentState], error: Exception) -> None:
        reason = reason_of(error)
        if isinstance(error, GaveWay) and not self._is_finished:
            logger.info("the evaluation is put off: %s", reason)
        elif self._is_scored(states):  # only the samples were missing
            self._compared = _digests(states)
            self._report_comparison_failure(reason)
        else:
            is_news = not (self.problem and isinstance(error, NotEnoughMemory))
            self._failed, self.problem = _digests(states), f"the evaluation failed: {reason}"
            if is_news:
                logger.warning("%s; it is tried again later", self.problem)

    async def _score(
        self, anchors: Sequence[Vector], score: Score, is_final: bool
    ) -> Findings | None:
        """Evaluates the anchors, and the base if it has no score. Returns None if the run finishes
        first, so that the final model need not wait."""
        wanted = ScoreOptions(
            self._scores.base is None, is_final and bool(anchors), is_urgent=is_final
        )
        scoring = asyncio.ensure_future(score(anchors, wanted))
        try:
            while not scoring.done() and (is_final or not self._is_finished):
                await asyncio.wait((scoring,), timeout=POLL_S)
            if not scoring.done():
                return None
        finally:
            if not scoring.done():
                scoring.cancel()
                await asyncio.wait((scoring,))
        findings, self._comparison_problem = scoring.result(), None
        if findings.base:
            self._take_base(findings.base)
        if findings.problem:
            self._report_comparison_failure(findings.problem)
        return findings


def _digests(states: Sequence[FragmentState]) -> tuple[str, ...]:
    return tuple(state.digest for state in states)
