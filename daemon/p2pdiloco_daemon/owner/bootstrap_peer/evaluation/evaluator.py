"""Evaluates the merged model, and records each result in the curves and the best model.

`evaluation_loop.py` decides when to evaluate, and supplies the function that computes the loss. If
the model with the lowest held-out loss so far is clearly better than the final model, the history
file tells `export` to use it instead. Evaluated models are also offered to `retention.py`, which
keeps states to which the owner can roll the run back.

Results are compared only if they have the same precision and the same held-out sample, so a
change of either has the best model evaluated again.

The base model is evaluated too, and answers held-out prompts (`samples`), for a comparison of
before and after training.

The "held" model is the one in this node's replica, and its `anchors` are its weights. A
`sample_share` is the size of a sample, relative to the task's standard one. An `epoch` is the
number of the last rollback, and not a pass over the data.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from p2pdiloco.errors import StoreError, UserError
from p2pdiloco.learn.early_stopping import (
    Evaluated,
    evaluations_since,
    is_clearly_better,
    is_contender,
    may_have_improved,
    swing_of_one_example,
)
from p2pdiloco.node import Node
from p2pdiloco.optim.fragment_state import FragmentState
from p2pdiloco.optim.merge import Vector
from p2pdiloco.planning.evaluation import (
    STANDARD_SAMPLE,
    answers_budget_s,
    trained_answers_budget_s,
)
from p2pdiloco.protocol.state import Condition
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.best_keeper import BestKeeper, is_tainted
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluation_process import (
    NotEnoughMemory,
)
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.held_out_evaluation import (
    EvaluationOptions,
    Findings,
)
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.run_result import RunResult
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import EvaluatedModel, Scale, on_sample
from p2pdiloco_daemon.owner.bootstrap_peer.files.curves import CurveWriter
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import HISTORY_FILE
from p2pdiloco_daemon.owner.bootstrap_peer.files.evaluation_history import (
    EarlierAnswers,
    EvaluationHistory,
    Result,
    ResultTiming,
    read_history,
)
from p2pdiloco_daemon.owner.bootstrap_peer.retention import KEPT_SHARE, CheckpointRetention
from p2pdiloco_daemon.status.whole_run import Evaluation, GeneralResult, LossJump
from p2pdiloco_daemon.storage.files import write_json
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.storage.write_budget import CHECKPOINT_SHARE
from p2pdiloco_daemon.training.learner.messages import HeldOutScore
from p2pdiloco_daemon.training.shell.interface import Expected, reason_of
from p2pdiloco_daemon.training.shell.running_average import RunningAverage

SAVE_RETRY_S = 60.0
"""The wait before a failed write of the history file is tried again."""
JUMP_SHARE = 0.1
"""A loss has jumped if it exceeds that of the best kept state by this share and by `JUMP_MIN`."""
JUMP_MIN = 0.05
"""The smallest rise that counts as a jump, in nats."""
CUT_SHORT = "the evaluation was cut short"

EvaluationFunction = Callable[[Sequence[Vector], EvaluationOptions], Awaitable[Findings]]
"""Evaluates a model, given as its fragments' anchors. See `ModelProcess.evaluate`."""

logger = logging.getLogger(__name__)


class Evaluator:
    """Evaluates the model that the node holds, and keeps the results and the best model.

    While a running `average` of recent models is in use, that is evaluated instead. The constructor
    reads the directory, and blocks.
    """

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
        """Why the last evaluation failed, or why nothing is evaluated."""
        self._average = average
        self._retention = retention
        self._scale = scale
        self._node = node
        self._storage = storage
        self._curves = curves
        self._path = directory / HISTORY_FILE
        self._history = read_history(directory)
        self.trained_s = self._history.trained_s
        """How long this peer has seen members train. The loop adds to it, and results save it."""
        self.result_timing = self._history.result_timing
        # The best model and the kept states divide one share of the disk's write budget.
        share = CHECKPOINT_SHARE - (KEPT_SHARE if retention else 0.0)
        self._keeper = BestKeeper(directory, storage, share)
        self._failed_digests: tuple[str, ...] = ()
        """The digests of the last model whose evaluation failed."""
        self._diverged_epoch: int | None = None
        """The epoch of the model evaluated last, if its loss was not finite."""
        self._answered_digests: tuple[str, ...] = ()
        """The digests of the final model whose answers this process has already tried to
        generate."""
        self._comparison_problem: str | None = None
        self._is_concluding = False
        """Whether the final result is being computed, which may take several evaluations."""

    @property
    def best(self) -> EvaluatedModel | None:
        return self._keeper.evaluated

    @property
    def history(self) -> EvaluationHistory:
        return self._history

    @property
    def has_new_model(self) -> bool:
        """Whether the held model has yet to be evaluated, and the core knows all of its merges."""
        states = self._unevaluated_states()
        is_mixed = self._node.read.progress().is_changing_lineage
        if not states or is_mixed or self._node.condition is Condition.FINISHING:
            return False
        if self._average and not self._average.can_add(states):
            return False
        return self._retention is None or self._retention.candidate() is not None

    @property
    def is_up_to_date(self) -> bool:
        """Whether the held model has been evaluated, or its evaluation has failed."""
        if self._is_concluding:
            return False
        states = self._unevaluated_states()
        return not states or _digests(states) == self._failed_digests

    @property
    def num_evaluations_since_best(self) -> int:
        """The number of evaluations since the best model that count towards early stopping."""
        if not self.best:
            return 0
        inconclusive = set(self._history.inconclusive)
        evaluated_at = (tokens for tokens, _ in self._history.curve if tokens not in inconclusive)
        return evaluations_since(
            self.best.tokens, evaluated_at, self._node.read.progress().end_tokens
        )

    def status(self) -> Evaluation:
        """Returns the results so far, for the status page and the final message."""
        return replace(
            self._history.status(self.best, self._scale, self._has_result),
            problem=self.problem,
            jump=self._jump(),
            earlier_model=self._earlier_model(),
            comparison_problem=self._comparison_problem,
        )

    def general(self) -> GeneralResult | None:
        """Returns the exported model's result on the general chats, once the run has one."""
        return self._history.exported_general() if self._has_result else None

    @property
    def _has_result(self) -> bool:
        is_concluded = self._node.is_finished and not self._is_concluding
        return is_concluded and self._is_evaluated(self._held_states())

    async def result(self, is_evaluating: bool) -> RunResult:
        """Returns the model that a finished run is to export. Raises P2PDilocoError.

        `is_evaluating` says that the final model's result is not in yet. The choice between it and
        an earlier model then goes by the curve.
        """
        replica = self._storage.replica
        states = list(filter(None, (replica.state(p.index) for p in replica.fragments)))
        if len(states) < len(replica.fragments):
            raise UserError("this node does not hold the whole model")
        evaluated = self._history.newest if self._is_evaluated(states) else None
        is_earlier = self._is_beaten_on_curve if is_evaluating else self._is_beaten
        is_average = False
        if is_earlier:
            evaluated, anchors = await self._keeper.read()
            if evaluated is None:
                raise UserError("the best model's file is damaged; `export --newest` has the last")
        else:
            anchors, is_average = await self._anchors_of(states)
        evaluated = self._history.fullest_score(evaluated) if evaluated else None
        base = self._history.base_for(evaluated) if evaluated else None
        return RunResult(
            anchors=anchors,
            end=self._position_of(states),
            end_tokens=self._node.read.progress().tokens_merged,
            is_earlier=is_earlier,
            is_average=is_average,
            evaluated=evaluated,
            base_loss=base.loss if base else None,
            base_accuracy=base.accuracy if base else None,
            general=self._history.general_of(evaluated) if evaluated else None,
        )

    @property
    def _is_beaten(self) -> bool:
        """Whether the run's result is that an earlier model is clearly better than the last."""
        if not (self.best and self._node.is_finished) or self._is_concluding:
            return False
        # `beaten` names the model that lost to the best one, which may not be the final model.
        return self._history.beaten == self._position_of(self._held_states())

    @property
    def _is_beaten_on_curve(self) -> bool:
        newest = self._history.newest
        return bool(newest and self._is_clearly_better(self.best, newest))

    async def save_choice(self) -> None:
        """Waits until the history file says that an earlier model is to be exported, if one is.

        A failed write is retried here, because no later evaluation would write the file again.
        """
        while self._earlier_model():
            try:
                await self._storage.disk.run(write_json, self._path, self._history)
                return
            except StoreError as error:
                logger.warning("the export waits for the evaluation: %s", error)
                await asyncio.sleep(SAVE_RETRY_S)

    def _earlier_model(self) -> str | None:
        """Returns the sentence that says that an earlier model beats the final one, if one does."""
        best = self.best
        scale = self._scale
        if not (best and self._is_beaten):
            return None
        best = self._history.fullest_score(best)
        score = scale.words(best.loss) + scale.and_accuracy(best.accuracy)
        score += best.sample_words
        share = best.tokens / max(1, self._node.read.progress().tokens_merged)
        return f"the model at {share:.0%} of the run was clearly better ({score}), and is exported"

    def _position_of(self, states: Sequence[FragmentState]) -> tuple[int, int]:
        """Returns the model's position in the run: its epoch, and its number of merges."""
        return self._node.read.progress().epoch, sum(state.version for state in states)

    def _compare_with_best(
        self, states: Sequence[FragmentState], best: EvaluatedModel | None, last: Evaluated
    ) -> None:
        """Records for `export` if the best model is clearly better than the model in `states`."""
        if self._is_clearly_better(best, last):
            self._save(beaten=self._position_of(states))

    def _is_clearly_better(self, best: EvaluatedModel | None, last: Evaluated) -> bool:
        """Compares two models by their losses. Rewards are too noisy for this.

        A best model from before a rollback is ignored, since it may be what the owner has undone.
        """
        if not best or best.epoch != self._node.read.progress().epoch or self._scale.is_reward:
            return False
        return is_clearly_better(best, last, len(self._history.curve) - 1)

    def _jump(self) -> LossJump | None:
        """Describes the rise of the loss above the best kept state's, if it counts as a jump."""
        kept = self._retention.best if self._retention else None
        newest = self._history.newest
        if kept is None or kept.loss is None or self._scale.is_reward:
            return None
        epoch = self._node.read.progress().epoch
        # A part of the standard sample is noisier.
        noise_factor = 1 / math.sqrt(min(STANDARD_SAMPLE, self._history.sample_share))
        margin = noise_factor * max(JUMP_MIN, JUMP_SHARE * kept.loss)
        jump = partial(LossJump, kept_version=kept.version, kept_loss=kept.loss)
        if self._diverged_epoch == epoch:
            return jump(loss=None)
        if not newest or newest.epoch != epoch:
            return None
        loss_max = kept.loss + max(margin, swing_of_one_example(newest.num_examples))
        return jump(loss=newest.loss) if newest.loss > loss_max else None

    def tend_best_model(self) -> None:
        """Drops a best model that may contain a false merge, and flushes writes at the run's
        end."""
        self._keeper.drop_if_tainted(self._node)
        if self._node.is_finished:
            self._storage.disk.save_deferred(ignores_budget=True)

    async def evaluate_base(self, evaluate: EvaluationFunction, sample_share: float) -> None:
        """Evaluates the model before training, whose loss begins the curve."""
        wanted = self._options(sample_share)._replace(base=True)
        try:
            await self._findings_of((), evaluate, wanted)
        except Expected as error:
            self._report_comparison_failure(reason_of(error))

    async def evaluate_model(self, evaluate: EvaluationFunction, sample_share: float) -> None:
        """Evaluates the held model, and adds the result to the curve."""
        await self._evaluate(evaluate, self._options(sample_share))

    async def evaluate_final(
        self, evaluate: EvaluationFunction, sample_share: float, result_share: Callable[[], float]
    ) -> None:
        """Adds the final model to the curve on `sample_share`, and computes the run's result.

        One evaluation serves both purposes unless `result_share` gives a larger sample. That is a
        function because its answer may change once the first evaluation has counted the examples.
        Unless the final model has diverged, only the result's sample decides whether an earlier
        model is exported in its place.
        """
        self._is_concluding = True
        try:
            await self._evaluate(evaluate, self._options(sample_share))
            states = self._held_states()
            newest = self._history.newest
            if not (newest and self._is_evaluated(states)):
                return
            try:
                if newest.sample_share >= result_share():
                    self._compare_with_best(states, self.best, newest)
                else:
                    await self._evaluate_result(states, evaluate, result_share())
                await self._add_answers(states, evaluate)
            except Expected as error:
                self._record_failure(states, error)
                return
            if self._history.beaten == self._position_of(states):
                await self._add_earlier_answers(evaluate)
        finally:
            self._is_concluding = False

    async def _add_answers(
        self, states: Sequence[FragmentState], evaluate: EvaluationFunction
    ) -> None:
        """Has the final model answer the prompts, which comes last as a deadline may cut it off."""
        anchors, _ = await self._anchors_of(states)
        findings = await self._answers_of(anchors, evaluate)
        self._answered_digests = _digests(states)
        self._save(samples=findings.samples, general=findings.general)

    async def _answers_of(
        self, anchors: Sequence[Vector], evaluate: EvaluationFunction
    ) -> Findings:
        wanted = self._options(STANDARD_SAMPLE)._replace(loss=False, answers=True)
        findings = await evaluate(anchors, wanted)
        if findings.problem:
            raise UserError(findings.problem)
        return findings

    async def _add_earlier_answers(self, evaluate: EvaluationFunction) -> None:
        """Has the best model answer too, since it is exported in place of the final one."""
        of_final = self._history
        answered_digests = self._answered_digests
        # The result counts as missing meanwhile, so that it is begun again if it is interrupted.
        self._answered_digests = ()
        self._save(samples=None, general=None)
        earlier = None
        try:
            best, anchors = await self._keeper.read()
            if best is None:
                raise UserError("the best model's file is damaged")
            findings = await self._answers_of(anchors, evaluate)
            earlier = EarlierAnswers(model=best, samples=findings.samples, general=findings.general)
        except Expected as error:
            self._report_comparison_failure(reason_of(error))
        self._answered_digests = answered_digests
        self._save(samples=of_final.samples, general=of_final.general, earlier=earlier)

    @property
    def has_contender(self) -> bool:
        """Whether an earlier model leads the newest one, so that a result evaluates it too."""
        best = self.best
        newest = self._history.newest
        return bool(best and newest and is_contender(best, newest))

    def save_timing(self, timing: ResultTiming) -> None:
        """Saves the speed of evaluation, so that a restart plans the same sample for the result."""
        if timing != self.result_timing:
            self.result_timing = timing
            self._save(trained_s=self.trained_s, result_timing=timing)

    async def evaluate_briefly(self, evaluate: EvaluationFunction) -> None:
        """Compares the final model with the base and the best one, on the curve's sample.

        Without a curve, it uses the standard sample.
        """
        states = self._held_states()
        if not self._is_evaluated(states):
            await self.evaluate_model(evaluate, self._history.sample_share)
        if self._history.newest and self._is_evaluated(states):
            self._compare_with_best(states, self.best, self._history.newest)

    def cut_short(self) -> None:
        """Leaves the final model with the results that it has, until the peer's next start."""
        if not self._node.is_finished or self.is_up_to_date:
            return
        states = self._held_states()
        newest = self._history.newest
        if self._is_evaluated(states):
            self._answered_digests = _digests(states)
            self._comparison_problem = f"{CUT_SHORT}, so the comparison with the base is incomplete"
            return
        self._failed_digests = _digests(states)
        self.problem = CUT_SHORT
        if newest:
            share = newest.tokens / max(1, self._node.read.progress().tokens_merged)
            last = self._scale.words(newest.loss) + newest.sample_words
            self.problem += f"; the model at {share:.0%} of the run had {last}"

    def _save(self, **fields: object) -> None:
        """Changes these fields of the history, and has it written."""
        self._history = self._history.model_copy(update=fields)
        self._storage.disk.save("history", write_json, self._path, self._history)

    def _options(self, sample_share: float) -> EvaluationOptions:
        return EvaluationOptions(
            is_final=self._node.is_finished,
            sample_share=sample_share,
            answers_s=answers_budget_s(self.trained_s),
            trained_answers_s=trained_answers_budget_s(self.trained_s),
        )

    def _held_states(self) -> list[FragmentState]:
        """Returns the held states if they form a whole merged model, and otherwise an empty list.

        Only a final model may have fragments of version 0. Before that, such a model may be
        incomplete, because under gossip this node copies the fragments from members one by one.
        """
        replica = self._storage.replica
        states = [state for p in replica.fragments if (state := replica.state(p.index))]
        if len(states) != len(replica.fragments):
            return []
        versions = [state.version for state in states]
        has_learnt = any(versions) or self._node.config.initial_tokens > 0
        is_merged = has_learnt if self._node.is_finished else all(versions)
        return states if is_merged else []

    def _unevaluated_states(self) -> list[FragmentState]:
        """Returns the held states if the model needs an evaluation, and otherwise an empty list.

        A final model also needs one while its answers to the held-out prompts are missing.
        """
        states = self._held_states()
        has_answers = self._history.samples is not None
        has_tried_answers = has_answers or self._answered_digests == _digests(states)
        lacks_answers = self._node.is_finished and not has_tried_answers
        return states if lacks_answers or not self._is_evaluated(states) else []

    def _is_evaluated(self, states: Sequence[FragmentState]) -> bool:
        """Whether the newest result is that of these states, and there is a best model."""
        newest = self._history.newest
        if not (self.best and newest and newest.digests == _digests(states)):
            return False
        return not newest.is_average or bool(self._average and self._average.is_in_use)

    def _take_base(self, base: HeldOutScore) -> None:
        """Records and logs the base's result, or reports a loss that is not finite."""
        if not math.isfinite(base.loss):
            self._report_comparison_failure(f"its loss is {base.loss}")
            return
        self._record(self._history.model_copy(update={"base": base}), 0, base)
        sample = on_sample(base.num_examples, self._history.sample_share)
        logger.info("the curve starts at %s%s", self._scale.words(base.loss), sample)

    def _report_comparison_failure(self, reason: str) -> None:
        self._comparison_problem = f"the comparison with the base model failed: {reason}"
        logger.warning("%s", self._comparison_problem)

    def _record(self, history: EvaluationHistory, tokens: int, score: HeldOutScore) -> None:
        """Adopts `history` and saves it, and adds the new result to the TensorBoard curves."""
        self._history = history.with_precision(score)
        self._save(trained_s=self.trained_s, result_timing=self.result_timing)
        scalars = self._history.scalars(score, self._scale)
        self._storage.disk.save("curves", self._curves.add, tokens, scalars)

    async def _evaluate(self, evaluate: EvaluationFunction, wanted: EvaluationOptions) -> None:
        """Evaluates the held model, and updates the curve, the best model and the kept states.

        The result is discarded if a rollback or a false merge has voided the model in the meantime.
        """
        states = self._held_states()
        tokens = self._node.read.progress().tokens_merged
        epoch = self._node.read.progress().epoch
        candidate = self._retention.candidate() if self._retention else None
        lacks_base = self._history.on_sample(wanted.sample_share).base is None
        try:
            anchors, is_average = await self._anchors_of(states)
            findings = await self._findings_of(anchors, evaluate, wanted._replace(base=lacks_base))
            score = findings.merged
            assert score
            await self._make_comparable(score.precision, evaluate)
            if not math.isfinite(score.loss):
                # A diverged model gets no point on the curve, but the best one may replace it.
                self._diverged_epoch = epoch
                self._compare_with_best(states, self.best, score)
                raise UserError(f"its loss is {score.loss}")
            evaluated = EvaluatedModel(
                versions=tuple(state.version for state in states),
                digests=_digests(states),
                tokens=tokens,
                **score._asdict(),
                is_average=is_average,
                epoch=epoch,
                sample_share=findings.sample_share,
            )
            if is_tainted(evaluated, self._node) or epoch != self._node.read.progress().epoch:
                return
            if self.best is None or evaluated.loss < self.best.loss:
                await self._keeper.keep(evaluated, anchors, at_once=self._node.is_finished)
        except Expected as error:
            self._record_failure(states, error)
            return
        assert self.best
        num_candidates = sum(at <= self.best.tokens for at, _ in self._history.curve)
        is_inconclusive = may_have_improved(self.best, evaluated, num_candidates)
        history = self._history.followed_by(evaluated, is_inconclusive)
        self._diverged_epoch = None
        self.problem = None
        self._answered_digests = ()
        self._record(history, tokens, score)
        # No `await` may lie between `_record` and `offer`, because `_jump` compares the history's
        # newest loss with that of the best kept state.
        if self._retention and candidate:
            self._retention.offer(candidate, evaluated.loss)
        self._log(evaluated)

    async def _anchors_of(self, states: Sequence[FragmentState]) -> tuple[list[Vector], bool]:
        """Returns the weights to evaluate, and whether they are an average of several models."""
        averaged = await self._average.up_to(states) if self._average else None
        if not averaged:
            return [state.anchor for state in states], False
        is_average = any(each.average.num_samples > 1 for each in averaged)
        return [each.values for each in averaged], is_average

    def _log(self, evaluated: EvaluatedModel) -> None:
        assert self.best
        words = self._scale.words(evaluated.loss) + self._scale.and_accuracy(evaluated.accuracy)
        best = self._scale.of(self.best.loss)
        sample = evaluated.sample_words
        logger.info("%s at %d tokens; best %.4f%s", words, evaluated.tokens, best, sample)
        if self._jump():
            logger.warning("the loss has jumped; `p2pdiloco rollback --best` takes the run back")

    async def _evaluate_result(
        self, states: Sequence[FragmentState], evaluate: EvaluationFunction, sample_share: float
    ) -> None:
        """Evaluates the base, the final model and the curve's best model on a larger sample.

        It stores them as the run's result. The final model becomes the best one unless the earlier
        best also beats it on that sample.
        """
        newest = self._history.newest
        assert newest
        anchors, _ = await self._anchors_of(states)
        wanted = self._options(sample_share)._replace(base=True)
        findings = await evaluate(anchors, wanted)
        score = findings.merged
        assert score
        if not math.isfinite(score.loss):
            self._compare_with_best(states, self.best, score)
            raise UserError(f"the final model's loss on the larger sample is {score.loss}")
        final = newest.with_score(score, findings.sample_share)
        best = final
        if self.best and not self.best.has_weights_of(final):
            earlier = None
            if is_contender(self.best, newest):
                earlier, _ = await self._reevaluate_best(
                    evaluate, score.precision, final.sample_share
                )
            if earlier and earlier.loss < final.loss:
                best = earlier
            else:  # The curve's lead was negligible or misleading: the final model is the best.
                await self._keeper.keep(newest, anchors, at_once=True)
        base = findings.base
        if base and not math.isfinite(base.loss):
            self._report_comparison_failure(f"its loss is {base.loss}")
            base = None
        if findings.problem:
            self._report_comparison_failure(findings.problem)
        self._save(result=Result(base=base, final=final, best=best), beaten=None, earlier=None)
        self._compare_with_best(states, best, score)

    async def _reevaluate_best(
        self, evaluate: EvaluationFunction, precision: str, sample_share: float
    ) -> tuple[EvaluatedModel | None, Sequence[Vector]]:
        """Evaluates the best model again, and returns it with the new result, and its weights.

        The returned model is None if its file is damaged, or if its loss is not finite.
        """
        best, anchors = await self._keeper.read()
        if best is None:
            return None, ()
        findings = await evaluate(anchors, self._options(sample_share))
        score = findings.merged
        if not score or score.precision != precision or findings.sample_share != sample_share:
            raise UserError("the precision or the sample of the evaluation has changed again")
        if not math.isfinite(score.loss):
            return None, ()
        return best.with_score(score, sample_share), anchors

    async def _make_comparable(self, precision: str, evaluate: EvaluationFunction) -> None:
        """Evaluates the best model and the base again, where their results are not comparable.

        A result is comparable if it has this precision, and the curve's sample.
        """
        sample_share = self._history.sample_share
        earlier = [each for each in (self.best, self._history.newest) if each]
        is_comparable = all(
            each.precision == precision and each.sample_share == sample_share for each in earlier
        )
        if not is_comparable:
            is_same_sample = all(each.sample_share == sample_share for each in earlier)
            basis = f"in {precision}" if is_same_sample else "of another sample"
            logger.warning("results are %s now, so the best model is evaluated again", basis)
            best, anchors = await self._reevaluate_best(evaluate, precision, sample_share)
            self._history = self._history.model_copy(update={"newest": None})
            if self._retention:
                await self._retention.reset_losses(best)
            if best:
                await self._keeper.keep(best, anchors, at_once=self._node.is_finished)
            else:
                self._keeper.evaluated = None
        if self._history.base and self._history.base.precision != precision:
            self._history = self._history.model_copy(update={"base": None})
            await self.evaluate_base(evaluate, sample_share)

    def _record_failure(self, states: Sequence[FragmentState], error: Exception) -> None:
        """Records and logs why the evaluation of `states` has not succeeded."""
        reason = reason_of(error)
        if self._is_evaluated(states):  # The loss is known, and only the comparison has failed.
            self._answered_digests = _digests(states)
            self._report_comparison_failure(reason)
        else:
            # A lack of memory is not logged while an earlier problem is still shown.
            is_news = not (self.problem and isinstance(error, NotEnoughMemory))
            self._failed_digests = _digests(states)
            self.problem = f"the evaluation failed: {reason}"
            if is_news:
                logger.warning("%s; it is tried again later", self.problem)

    async def _findings_of(
        self, anchors: Sequence[Vector], evaluate: EvaluationFunction, wanted: EvaluationOptions
    ) -> Findings:
        """Evaluates the anchors, and records any result or problem that concerns the base.

        A result on another sample begins a new curve.
        """
        findings = await evaluate(anchors, wanted)
        self._comparison_problem = None
        if findings.merged or findings.base:
            self._history = self._history.on_sample(findings.sample_share)
        if findings.base:
            self._take_base(findings.base)
        if findings.problem:
            self._report_comparison_failure(findings.problem)
        return findings


def _digests(states: Sequence[FragmentState]) -> tuple[str, ...]:
    return tuple(state.digest for state in states)
