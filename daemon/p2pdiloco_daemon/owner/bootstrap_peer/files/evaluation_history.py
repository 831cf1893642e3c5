"""The stored results of the bootstrap peer's evaluations, and their summary for the owner.

During the run, each evaluation adds a point to the curve of the held-out loss. All points use the
same sample of examples, so that they can be compared. At the end, the final model may get a
`Result` on a larger sample. It then also answers some held-out prompts (`samples`), and is scored
on general chats that are not from the run's data (`general`), which shows what it has forgotten.
"""

from dataclasses import replace
from itertools import zip_longest
from pathlib import Path

from pydantic import BaseModel

from p2pdiloco.learn.early_stopping import NEGLIGIBLE_NATS
from p2pdiloco.planning.evaluation import STANDARD_SAMPLE
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import EvaluatedModel, Scale
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import HISTORY_FILE
from p2pdiloco_daemon.status.view import CURVE_POINTS_MAX
from p2pdiloco_daemon.status.whole_run import Evaluation, GeneralResult, Sample
from p2pdiloco_daemon.storage.files import read_json
from p2pdiloco_daemon.training.learner.messages import HeldOutScore

_Curve = tuple[tuple[int, float], ...]
"""Pairs of the merged tokens and the value at that point."""


class Result(BaseModel, frozen=True):
    """The final results of a run whose curve used a smaller sample."""

    base: HeldOutScore | None
    final: EvaluatedModel
    best: EvaluatedModel | None
    """The better of the final model and the curve's best model."""


class EarlierAnswers(BaseModel, frozen=True):
    """The responses of an earlier model that is exported in place of the final one."""

    model: EvaluatedModel
    samples: tuple[Sample, ...]
    general: GeneralResult | None


class ResultTiming(BaseModel, frozen=True):
    """The speed of the last evaluation, which a restart could not measure on saved losses."""

    standard_sample_s: float
    has_learner: bool = True


class EvaluationHistory(BaseModel, frozen=True):
    """The content of the history file: all evaluation results of the run so far."""

    newest: EvaluatedModel | None = None
    """The model that was evaluated last."""
    curve: _Curve = ()
    accuracy_curve: _Curve = ()
    base: HeldOutScore | None = None
    """The result before training. It is apart from the curve, so thinning or a rollback keeps
    it."""
    samples: tuple[Sample, ...] | None = None
    """The answers of the `newest` model, if that was final. A task without prompts has none."""
    general: GeneralResult | None = None
    """That model's result on the general chats, if the run has them."""
    earlier: EarlierAnswers | None = None
    precisions: tuple[str, ...] = ()
    """The precisions of all evaluations so far, in the order of their first use."""
    beaten: tuple[int, int] | None = None
    """The epoch and merge count of the model evaluated last, if the best model is to replace it."""
    sample_share: float = STANDARD_SAMPLE
    """The sample on which `newest`, `base` and the curves were evaluated."""
    result: Result | None = None
    """The result on a larger sample, if `newest` was final and the run had time for one."""
    inconclusive: tuple[int, ...] = ()
    """The tokens of the curve's points that may be better than the best model before them."""
    trained_s: float = 0.0
    """How long the peer had seen members train at the last evaluation. It sizes the result."""
    result_timing: ResultTiming | None = None
    """After a restart, it keeps the result's sample and the time that a deadline leaves for it."""

    def on_sample(self, sample_share: float) -> EvaluationHistory:
        """Returns these results if they are of this sample, and otherwise empty ones."""
        if sample_share == self.sample_share:
            return self
        return EvaluationHistory(sample_share=sample_share)

    def fullest_score(self, evaluated: EvaluatedModel) -> EvaluatedModel:
        """Returns the model with its result on the largest sample that is known."""
        known = (self.result.final, self.result.best) if self.result else ()
        return next((each for each in known if each and each.has_weights_of(evaluated)), evaluated)

    def base_for(self, evaluated: EvaluatedModel) -> HeldOutScore | None:
        """Returns the base's result that has this model's sample and precision, if there is one."""
        by_sample = {self.sample_share: self.base}
        if self.result:
            by_sample[self.result.final.sample_share] = self.result.base
        base = by_sample.get(evaluated.sample_share)
        return base if base and base.precision == evaluated.precision else None

    def general_of(self, evaluated: EvaluatedModel) -> GeneralResult | None:
        """Returns this model's own result on the general chats, if there is one."""
        if self.earlier and self.earlier.model.has_weights_of(evaluated):
            return self.earlier.general
        return self.general if self.newest and self.newest.has_weights_of(evaluated) else None

    def exported_general(self) -> GeneralResult | None:
        """Returns the exported model's result on the general chats, with all models' answers."""
        if self.beaten is None or self.general is None:
            return self.general
        earlier = self.earlier.general if self.earlier else None
        if earlier is None:
            return None
        sample = replace(self.general.sample, earlier=earlier.sample.after)
        return replace(earlier, sample=sample, words=f"the best model shows {earlier.words}")

    def followed_by(
        self, evaluated: EvaluatedModel, is_inconclusive: bool = False
    ) -> EvaluationHistory:
        """Returns the results with a new model added, and without what described the previous
        one."""
        curve = _extended(self.curve, evaluated.tokens, evaluated.loss)
        inconclusive = [tokens for tokens, _ in curve[:-1] if tokens in self.inconclusive]
        if is_inconclusive:
            inconclusive.append(evaluated.tokens)
        return EvaluationHistory(
            newest=evaluated,
            base=self.base,
            sample_share=self.sample_share,
            precisions=self.precisions,
            curve=curve,
            inconclusive=tuple(inconclusive),
            accuracy_curve=_extended(self.accuracy_curve, evaluated.tokens, evaluated.accuracy),
        )

    def with_precision(self, score: HeldOutScore) -> EvaluationHistory:
        """Adds the precision of a new evaluation to `precisions`."""
        precisions = tuple(dict.fromkeys((*self.precisions, score.precision)))
        return self.model_copy(update={"precisions": precisions})

    def scalars(self, score: HeldOutScore, scale: Scale) -> dict[str, float]:
        """Returns a result by TensorBoard tag. Each precision and partial sample has its own."""
        is_first = score.precision == self.precisions[0]
        name = "held_out" if is_first else f"held_out_{score.precision}"
        if self.sample_share < STANDARD_SAMPLE:
            name += f"_on_{100 * self.sample_share:.0f}_percent"
        accuracies = {} if score.accuracy is None else {f"accuracy/{name}": score.accuracy}
        return {f"{scale.name}/{name}": scale.of(score.loss)} | accuracies

    def status(self, best: EvaluatedModel | None, scale: Scale, is_final: bool) -> Evaluation:
        """Summarizes the results for the status page. A final model shows its `result`."""
        newest = self.newest
        base = self.base
        if base and newest and base.precision != newest.precision:
            base = None
        last_precision = newest.precision if newest else None
        start = ((0, base.loss),) if base else ()
        accuracy_start = ((0, base.accuracy),) if base and base.accuracy is not None else ()
        curve_num_examples = _num_examples(newest or base)
        if is_final and self.result:
            base = self.result.base
            newest = self.result.final
            best = self.result.best
        elif best and best.sample_share != self.sample_share:  # It will soon be evaluated again.
            best = None
        evaluation = Evaluation(
            loss=newest.loss if newest else None,
            accuracy=newest.accuracy if newest else None,
            accuracy_curve=(*accuracy_start, *self.accuracy_curve),
            base_loss=base.loss if base else None,
            best_loss=best.loss if best else None,
            best_tokens=best.tokens if best else None,
            curve=(*start, *self.curve),
            curve_sample_share=min(STANDARD_SAMPLE, self.sample_share),
            curve_num_examples=curve_num_examples,
            num_examples=_num_examples(newest or base),
            precisions=sorted(self.precisions, key=lambda each: each == last_precision),
            comparison=_comparison(base, newest, scale) if is_final and newest else None,
            samples=self._all_samples() if is_final else (),
        )
        return _as_rewards(evaluation) if scale.is_reward else evaluation

    def _all_samples(self) -> tuple[Sample, ...]:
        """Returns the samples, with the answers of an earlier model that is exported."""
        of_earlier = self.earlier.samples if self.earlier else ()
        pairs = zip_longest(self.samples or (), of_earlier)
        return tuple(
            replace(final, earlier=other and other.after) for final, other in pairs if final
        )


def with_changes(evaluation: Evaluation) -> Evaluation:
    """Adds the curve's changes from the base, for a curve of so few examples that it misleads.

    A few examples may be far easier than the rest, but training changes their losses alike.
    """
    starts_at_base = evaluation.curve and evaluation.curve[0][0] == 0  # The base has 0 tokens.
    if not starts_at_base:
        return evaluation
    _, base_loss = evaluation.curve[0]
    changes = [(tokens, loss - base_loss) for tokens, loss in evaluation.curve]
    is_newest = evaluation.loss is not None and not evaluation.comparison
    newest = changes[-1][1] if is_newest else None
    return replace(evaluation, change_curve=changes, loss_change=newest)


def read_history(directory: Path) -> EvaluationHistory:
    return read_json(directory / HISTORY_FILE, EvaluationHistory) or EvaluationHistory()


def _num_examples(score: EvaluatedModel | HeldOutScore | None) -> int | None:
    return score.num_examples if score and score.num_examples else None


def _as_rewards(losses: Evaluation) -> Evaluation:
    """Moves an RL run's results from the fields for losses to those for rewards."""
    of = Scale(is_reward=True).of
    best = losses.best_loss
    curve = [(tokens, of(loss)) for tokens, loss in losses.curve]
    return replace(
        losses,
        loss=None,
        base_loss=None,
        best_loss=None,
        curve=(),
        reward=curve[-1][1] if curve else None,
        best_reward=None if best is None else of(best),
        reward_curve=curve,
    )


def _comparison(base: HeldOutScore | None, final: EvaluatedModel, scale: Scale) -> str:
    what = scale.title if final.precision == "float32" else f"{scale.title} in {final.precision}"
    if base is None:
        return f"{what}: {scale.of(final.loss):.4f} after training{final.sample_words}"
    words = f"{what}: {scale.of(base.loss):.4f} before training, {scale.of(final.loss):.4f} after"
    if base.accuracy is not None and final.accuracy is not None:
        words += f"; {scale.accuracy_name}: {base.accuracy:.1%} before, {final.accuracy:.1%} after"
    words += final.sample_words
    if final.loss > base.loss + NEGLIGIBLE_NATS:
        words += f"; training has made the {scale.name} worse"
    return words


def _extended(points: _Curve, tokens: int, value: float | None) -> _Curve:
    """Appends a point, drops those that a rollback has undone, and thins a full curve."""
    if value is None:
        return points
    curve = [*(point for point in points if point[0] < tokens), (tokens, value)]
    if len(curve) >= CURVE_POINTS_MAX:  # One place is reserved for the base.
        inner = range(1, len(curve) - 1)
        most_crowded = min(inner, key=lambda i: curve[i + 1][0] - curve[i - 1][0])
        del curve[most_crowded]
    return tuple(curve)
