"""Evaluates the merged model, and passes each score on to the curves and the best model.

`evaluation_loop` says when. Only scores of one precision and one sample are ever compared.
"""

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
from p2pdiloco.planning.evaluation import FULL_SAMPLE
from p2pdiloco.protocol.state import Condition
from p2pdiloco_daemon.first_peer.best_keeper import BestKeeper, is_void
from p2pdiloco_daemon.first_peer.best_model import Scale, ScoredModel, on_sample
from p2pdiloco_daemon.first_peer.curves import CurveWriter
from p2pdiloco_daemon.first_peer.directory import SCORES_FILE, write_model
from p2pdiloco_daemon.first_peer.retention import KEPT_SHARE, CheckpointRetention
from p2pdiloco_daemon.first_peer.scores import Result, Scores, read_scores
from p2pdiloco_daemon.first_peer.scoring import Findings, GaveWay, NotEnoughMemory, ScoreOptions
from p2pdiloco_daemon.learner.messages import Measured
from p2pdiloco_daemon.shell.interface import Expected, reason_of
from p2pdiloco_daemon.shell.running_average import RunningAverage
from p2pdiloco_daemon.status.whole_run import Evaluation, LossJump
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.storage.write_budget import CHECKPOINT_SHARE

SAVE_RETRY_S = 60.0
"""The wait before a failed write of the scores is tried again."""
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
    def scores(self) -> Scores:
        return self._scores

    @property
    def has_new_model(self) -> bool:
        """Whether a model without a score is held, and the core has learnt of its merges."""
        states = self._unscored()
        if not states or self._node.state.change or self._node.condition is Condition.FINISHING:
            return False
        if self._average and not self._average.can_add(states):
            return False
        return self._retention is None or self._retention.candidate() is not None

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
                await asyncio.sleep(SAVE_RETRY_S)

    def _earlier_model(self) -> str | None:
        best, scale = self.best, self._scale
        if not (best and self._is_finished and self._scores.beaten == self._place(self._held())):
            return None
        best = self._scores.fullest_score(best)
        score = scale.words(best.loss) + scale.and_accuracy(best.accuracy)
        score += on_sample(best.sample_share)
        share = best.tokens / max(1, self._node.strategy.tokens_merged)
        return f"the model at {share:.0%} of the run was clearly better ({score}), and is exported"

    def _place(self, states: Sequence[FragmentState]) -> tuple[int, int]:
        return self._node.state.epoch, sum(state.version for state in states)

    def _compare_with_best(
        self, states: Sequence[FragmentState], best: ScoredModel | None, last: Measured
    ) -> None:
        """Notes for `export` if the best model beats this one. A reward is too noisy for that, and
        a model from before a rollback may be what the owner has undone."""
        state = self._node.state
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
        epoch = self._node.state.epoch
        noise_factor = 1 / math.sqrt(self._scores.sample_share)  # a smaller sample is noisier
        most = kept.loss + noise_factor * max(JUMP_MIN, JUMP_SHARE * kept.loss)
        jump = partial(LossJump, kept_version=kept.version, kept_loss=kept.loss)
        if self._diverged_in == epoch:
            return jump(loss=None)
        has_jumped = newest and newest.epoch == epoch and newest.loss > most
        return jump(loss=newest.loss) if newest and has_jumped else None

    def tend_best_model(self) -> None:
        """Drops a best model that has become void, and writes a deferred one at the run's end."""
        self._keeper.drop_if_void(self._node.state)
        if self._is_finished:
            self._storage.disk.save_deferred(ignores_budget=True)

    async def evaluate_base(self, score: Score, sample_share: float) -> None:
        wanted = self._options(sample_share)._replace(base=True)
        try:
            await self._score((), score, wanted)
        except Expected as error:
            if self._is_put_off(error):
                logger.info("the evaluation is put off: %s", error)
            else:
                self._report_comparison_failure(reason_of(error))

    async def evaluate_model(self, score: Score, sample_share: float) -> None:
        """Adds the held model to the curve."""
        await self._evaluate(score, self._options(sample_share))

    async def evaluate_final(self, score: Score, sample_share: float) -> None:
        """Ends the curve on its own sample, and gets the result on the full one."""
        is_full = sample_share == FULL_SAMPLE
        await self._evaluate(score, self._options(sample_share)._replace(samples=is_full))
        states = self._held()
        if is_full or not self._is_scored(states):
            return
        try:
            await self._evaluate_result(states, score)
        except Expected as error:
            self._fail(states, error)

    @property
    def _is_finished(self) -> bool:
        return self._node.condition is Condition.FINISHED

    def _options(self, sample_share: float) -> ScoreOptions:
        is_final = self._is_finished
        return ScoreOptions(is_urgent=is_final, is_final=is_final, sample_share=sample_share)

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

    def _take_base(self, base: Measured) -> None:
        if not math.isfinite(base.loss):
            self._report_comparison_failure(f"its loss is {base.loss}")
            return
        self._keep(self._scores.model_copy(update={"base": base}), 0, base)
        sample = on_sample(self._scores.sample_share)
        logger.info("%s before training%s", self._scale.words(base.loss), sample)

    def _report_comparison_failure(self, reason: str) -> None:
        self._comparison_problem = f"the comparison with the base model failed: {reason}"
        logger.warning("%s", self._comparison_problem)

    def _keep(self, scores: Scores, tokens: int, measured: Measured) -> None:
        self._scores, disk = scores.with_precision(measured, self._scores), self._storage.disk
        disk.save("scores", write_model, self._path, self._scores)
        disk.save("curves", self._curves.add, tokens, self._scores.scalars(measured, self._scale))

    async def _evaluate(self, score: Score, wanted: ScoreOptions) -> None:
        states = self._held()
        tokens = self._node.strategy.tokens_merged
        epoch = self._node.state.epoch
        candidate = self._retention.candidate() if self._retention else None
        lacks_base = self._scores.on_sample(wanted.sample_share).base is None
        try:
            anchors, is_average = await self._anchors_of(states)
            findings = await self._score(anchors, score, wanted._replace(base=lacks_base))
            measured = findings.merged
            assert measured
            await self._rescore_in(measured.precision, score)
            if not math.isfinite(measured.loss):
                self._diverged_in = epoch
                self._compare_with_best(states, self.best, measured)
                raise UserError(f"its loss is {measured.loss}")
            scored = ScoredModel(
                versions=tuple(state.version for state in states),
                digests=_digests(states),
                tokens=tokens,
                **measured._asdict(),
                is_average=is_average,
                epoch=epoch,
                sample_share=findings.sample_share,
            )
            if is_void(scored, self._node.state) or epoch != self._node.state.epoch:
                return
            if self._retention and candidate:
                self._retention.offer(candidate, scored.loss)
            if self.best is None or scored.loss < self.best.loss:
                await self._keeper.keep(scored, anchors, at_once=self._is_finished)
        except Expected as error:
            self._fail(states, error)
            return
        scores = self._scores.followed_by(scored)
        if wanted.samples and not findings.problem:
            scores = scores.model_copy(update={"samples": findings.samples})
        self._diverged_in = None
        self.problem = None
        self._compared = scored.digests if wanted.samples else ()
        self._keep(scores, tokens, measured)
        if scored.sample_share == FULL_SAMPLE:  # a part of it is too little to replace a model
            self._compare_with_best(states, self.best, measured)
        self._log(scored)

    async def _anchors_of(self, states: Sequence[FragmentState]) -> tuple[list[Vector], bool]:
        """Returns the weights to evaluate, and whether they are an average of several models."""
        averaged = await self._average.up_to(states) if self._average else None
        if not averaged:
            return [state.anchor for state in states], False
        is_average = any(each.average.num_samples > 1 for each in averaged)
        return [each.values for each in averaged], is_average

    def _log(self, scored: ScoredModel) -> None:
        assert self.best
        words = self._scale.words(scored.loss) + self._scale.and_accuracy(scored.accuracy)
        best = self._scale.of(self.best.loss)
        sample = on_sample(scored.sample_share)
        logger.info("%s at %d tokens; best %.4f%s", words, scored.tokens, best, sample)
        if self._jump():
            logger.warning("the loss has jumped; `p2pdiloco rollback --best` takes the run back")

    async def _evaluate_result(self, states: Sequence[FragmentState], score: Score) -> None:
        """Evaluates the base, the final model and the curve's best one on the full sample."""
        newest = self._scores.newest
        assert newest
        anchors, _ = await self._anchors_of(states)
        wanted = self._options(FULL_SAMPLE)._replace(base=True, samples=True)
        findings = await score(anchors, wanted)
        measured = findings.merged
        assert measured
        if not math.isfinite(measured.loss):
            self._compare_with_best(states, self.best, measured)
            raise UserError(f"the final model's loss on the full sample is {measured.loss}")
        final = newest.with_score(measured, FULL_SAMPLE)
        best = final
        if self.best and not self.best.has_weights_of(final):
            earlier, _ = await self._score_best(score, measured.precision, FULL_SAMPLE)
            if earlier and earlier.loss < final.loss:
                best = earlier
            else:  # the part of the sample was misleading
                await self._keeper.keep(newest, anchors, at_once=True)
        base = findings.base
        if base and not math.isfinite(base.loss):
            self._report_comparison_failure(f"its loss is {base.loss}")
            base = None
        if findings.problem:
            self._report_comparison_failure(findings.problem)
        result = Result(base=base, final=final, best=best)
        samples = None if findings.problem else findings.samples
        self._scores = self._scores.model_copy(update={"result": result, "samples": samples})
        self._compared = final.digests
        self._storage.disk.save("scores", write_model, self._path, self._scores)
        self._compare_with_best(states, best, measured)

    async def _score_best(
        self, score: Score, precision: str, sample_share: float
    ) -> tuple[ScoredModel | None, Sequence[Vector]]:
        """Returns the best model with a new score, and its weights. There is no model if its file
        is damaged, or if the score is not finite."""
        best, anchors = await self._keeper.read()
        if best is None:
            return None, ()
        findings = await score(anchors, self._options(sample_share))
        measured = findings.merged
        if not measured or measured.precision != precision or findings.sample_share != sample_share:
            raise UserError("the precision or the sample of the evaluation has changed again")
        if not math.isfinite(measured.loss):
            return None, ()
        return best.with_score(measured, sample_share), anchors

    async def _rescore_in(self, precision: str, score: Score) -> None:
        """Evaluates the best model and the base again, if their scores do not compare with a new
        one of this precision on the curve's sample."""
        sample_share = self._scores.sample_share
        earlier = [each for each in (self.best, self._scores.newest) if each]
        if any(
            each.precision != precision or each.sample_share != sample_share for each in earlier
        ):
            basis = precision + on_sample(sample_share)
            logger.warning("results are in %s now, so the best model is evaluated again", basis)
            best, anchors = await self._score_best(score, precision, sample_share)
            self._scores = self._scores.model_copy(update={"newest": None})
            if self._retention:
                await self._retention.reset_scores(best)
            if best:
                await self._keeper.keep(best, anchors, at_once=self._is_finished)
            else:
                self._keeper.scored = None
        if self._scores.base and self._scores.base.precision != precision:
            self._scores = self._scores.model_copy(update={"base": None})
            await self.evaluate_base(score, sample_share)

    def _is_put_off(self, error: Exception) -> bool:
        return isinstance(error, GaveWay) and not self._is_finished

    def _fail(self, states: Sequence[FragmentState], error: Exception) -> None:
        reason = reason_of(error)
        if self._is_put_off(error):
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
        self, anchors: Sequence[Vector], score: Score, wanted: ScoreOptions
    ) -> Findings:
        """Evaluates the anchors, and keeps what is found about the base. A score on another sample
        begins a new curve."""
        findings = await score(anchors, wanted)
        self._comparison_problem = None
        if findings.merged or findings.base:
            self._scores = self._scores.on_sample(findings.sample_share)
        if findings.base:
            self._take_base(findings.base)
        if findings.problem:
            self._report_comparison_failure(findings.problem)
        return findings


def _digests(states: Sequence[FragmentState]) -> tuple[str, ...]:
    return tuple(state.digest for state in states)
