"""Evaluates the base and the final model on a member's own data, which nobody else can do.

The final model is compared with a *baseline*. If the run's first weights can be derived from its
seed, as a new adapter's can, the baseline is computed at the end, even by a member that came late.
Otherwise the member evaluates the first model that it gets, since it does not keep those weights.

`keep_lowest` tracks the lowest held-out loss during the run. A clear *rise* from it to the final
loss shows overfitting. Both models also respond to the *general chats*, everyday questions that
reveal forgetting. That result stays on this machine.

Scores are stored beside the shards, with which they are removed if the data changes.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path

from pydantic import BaseModel, ValidationError

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.learn.early_stopping import is_clearly_better
from p2pdiloco.learn.member_result import MemberResult, Rise, Scores, model_tag
from p2pdiloco.optim.merge import Vector
from p2pdiloco.planning.evaluation import (
    Costs,
    answers_budget_s,
    own_result_share,
    trained_answers_budget_s,
)
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.status.findings import Remaining
from p2pdiloco_daemon.status.results import result_rows
from p2pdiloco_daemon.status.stages import MemberStage, StageReport
from p2pdiloco_daemon.status.whole_run import GeneralResult, ResultRow
from p2pdiloco_daemon.storage.files import logging_store_errors, read_json, write_json
from p2pdiloco_daemon.storage.genesis_states import seeded_state
from p2pdiloco_daemon.system.progress import EXAMPLE, Count, CountFollower, Meter
from p2pdiloco_daemon.system.terminal import ESSENTIAL
from p2pdiloco_daemon.training.assembly import OpenNode
from p2pdiloco_daemon.training.learner.comparison import (
    StoredGeneral,
    compare,
    read_general,
    write_general,
)
from p2pdiloco_daemon.training.learner.messages import HeldOutScore, Responses
from p2pdiloco_daemon.training.learner.supervision.learner import Learner
from p2pdiloco_daemon.training.learner.supervision.local_evaluations import LocalEvaluations
from p2pdiloco_daemon.training.learner.weights_digest import digest_of
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

RESULT_FILE = "result.json"
BASELINE_FILE = "baseline.json"
_EVALUATING = "evaluating the final model on this machine's data"
_NOT_LOADED = "no result: the run ended during the load; `p2pdiloco join` computes it"
LOWEST_FILE = "lowest.json"


logger = logging.getLogger(__name__)


class _Baseline(BaseModel, frozen=True):
    """The scores with which the final model is compared, and their sample."""

    scores: Scores
    sample_share: float
    is_base: bool
    responses: Responses | None = None
    """Only the base's are kept, since a later model may have forgotten already."""


class Lowest(BaseModel, frozen=True):
    """The lowest of a member's held-out losses, which tells at the end whether it has overfit.

    The losses are comparable ones of the merged model, on the standard sample. The learner's own
    model would not do, since it leans towards this member's data. The lowest is stored beside the
    shards, so it survives a restart.
    """

    score: HeldOutScore
    tokens: int
    """The run's merged tokens at the time of that loss."""
    epoch: int = 0
    """The number of the last rollback order before that loss."""
    num_candidates: int = 1

    def is_comparable(self, score: HeldOutScore, epoch: int) -> bool:
        """Whether a loss has the same precision and sample, and no rollback lies between."""
        own = self.score.precision, self.score.num_examples, self.epoch
        return own == (score.precision, score.num_examples, epoch)

    def followed_by(self, newest: Lowest) -> Lowest:
        """Adds a loss. One that is not comparable begins the count anew."""
        if not self.is_comparable(newest.score, newest.epoch):
            return newest
        lowest = newest if newest.score.loss < self.score.loss else self
        return lowest.model_copy(update={"num_candidates": self.num_candidates + 1})

    def rise_to(self, final: HeldOutScore, final_tokens: int, epoch: int = 0) -> Rise | None:
        """Returns the rise to the final model's loss on the same examples, if it is clear."""
        lowest = self.score
        is_comparable = self.is_comparable(final, epoch)
        if not (is_comparable and is_clearly_better(lowest, final, self.num_candidates)):
            return None
        return Rise(
            lowest=lowest.loss,
            final=final.loss,
            num_examples=final.num_examples,
            run_share=min(1.0, self.tokens / max(1, final_tokens)),
        )


class OwnResult:
    """Keeps this member's result for the model with which the run has ended."""

    def __init__(
        self, spec: RunSpec, node: OpenNode, learner: Learner, *, is_held_out: bool, is_hidden: bool
    ) -> None:
        self._spec = spec
        self._shell = node.shell
        self._storage = node.shell.storage
        self._average = node.average
        self._learner = learner
        self._is_held_out = is_held_out
        self._is_hidden = is_hidden
        self._folder = RunFiles.in_directory(self._storage.store.directory).data
        self._evaluated_model: int | None = None
        """The `model_tag` of the last final model that was evaluated."""
        self._outcome: MemberResult | str = _EVALUATING
        """The result of that model, or why there is none."""
        self._count: Count | None = None
        """The progress bar's label, and which of the one or two models is being evaluated."""
        self._work = CountFollower()
        self._general: StoredGeneral | None = None

    async def run(self) -> None:
        """Evaluates each model with which the run ends, until cancelled."""
        if not self._is_hidden:
            logger.info(
                "the owner will see the final scores on your data, unless you add --hide-result",
                extra=ESSENTIAL,
            )
        stored = await asyncio.to_thread(read_json, self._folder / RESULT_FILE, MemberResult)
        if stored:
            self._outcome = stored
            self._evaluated_model = stored.model
        self._general = await asyncio.to_thread(read_general, self._storage.store.directory)
        is_seeded = await self._storage.compute(self._seeded_base) is not None
        first = None if is_seeded else await self._first_baseline()
        while True:
            await self._shell.changes.until(lambda: self._is_due)
            logger.info("%s ...", _EVALUATING, extra=ESSENTIAL)
            model = model_tag(self._shell.node.read.heads())
            try:
                self._outcome = await self._result(model, first)
                with logging_store_errors():
                    await asyncio.to_thread(write_json, self._folder / RESULT_FILE, self._outcome)
            except P2PDilocoError as error:
                self._outcome = f"no result: {error}"
            self._evaluated_model = model
            self._count = None
            self._work.take(None)
            self._shell.changes.notify()
            self._learner.evaluate()  # After a short run, the page still has the base's scores.

    async def follow_losses(self) -> None:
        """Keeps the lowest held-out loss for the result, until cancelled."""
        if self._is_held_out:
            evaluations = self._learner.evaluations
            await keep_lowest(self._folder, self._shell, evaluations, self._standard_score)

    async def until_evaluated(self) -> None:
        """Waits for the outcome, or for the run to go on. The learner's watchdog bounds that."""
        await self._shell.changes.until(lambda: not self._is_due)

    def remaining(self) -> Remaining | None:
        return Remaining.EVALUATION if self._is_due else None

    def meters(self) -> list[Meter]:
        """Returns the meter of the result's examples over both models, while it is computed."""
        num_done, num_total = self._learner.evaluations.counts
        self._work.take(
            self._count and self._count._replace(done=num_done, total=num_total or None)
        )
        return [self._work.meter] if self._work.meter else []

    def rows(self) -> list[ResultRow]:
        if not self._shell.finished.is_set():
            return []
        outcome = _EVALUATING if self._is_due else self._outcome
        if self._has_missed_the_run and not self._is_current:
            outcome = _NOT_LOADED
        return result_rows({"this node": outcome}, self._spec.traits.accuracy_name)

    def general(self) -> GeneralResult | None:
        """Returns the final model's result on the general chats, if there is one."""
        stored = self._general
        if not (stored and self._shell.finished.is_set()):
            return None
        return stored.result if stored.model == model_tag(self._shell.node.read.heads()) else None

    def report(self) -> StageReport:
        """Returns what the owner is told once the run is finished."""
        if self._is_hidden or (self._has_missed_the_run and not self._is_current):
            return StageReport(stage=MemberStage.FINISHED)
        if not self._is_current:
            return StageReport(stage=MemberStage.EVALUATING)
        result = self._outcome if isinstance(self._outcome, MemberResult) else None
        return StageReport(stage=MemberStage.FINISHED, result=result)

    @property
    def _is_current(self) -> bool:
        return self._evaluated_model == model_tag(self._shell.node.read.heads())

    @property
    def _is_due(self) -> bool:
        return self._shell.finished.is_set() and not (self._is_current or self._has_missed_the_run)

    @property
    def _has_missed_the_run(self) -> bool:
        """Whether the node joined before the end, but its learner is still loading the model.

        The node then leaves without a result, and does not wait for the load.
        """
        node = self._shell.node
        has_begun = self._learner.is_up or node.tokens.processed > 0
        return node.read.progress().was_here_before_end and not has_begun

    @property
    def _can_evaluate(self) -> bool:
        is_ready = self._learner.is_up and self._learner.evaluations.is_counted
        return is_ready and bool(self._storage.replica.anchors())

    async def _result(self, model: int, baseline: _Baseline | None) -> MemberResult:
        await self._until_ready()
        base = await self._storage.compute(self._seeded_base)
        count = Count("Evaluating on this machine's data", EXAMPLE, num_parts=2 if base else 1)
        if base:
            self._count = count
            baseline = await self._baseline_of(base, is_base=True)
        self._count = count._replace(part=count.num_parts - 1)
        sample_share = baseline.sample_share if baseline else self._sample_share()
        final = await self._exported_model()
        after, num_examples = await self._evaluate(final, sample_share)
        self._count = None
        rise = await self._rise()
        if baseline:
            before = await self._base_responses(base) if base else baseline.responses
            await self._keep_general(model, final, before)
        return MemberResult(
            model=model,
            before=baseline.scores if baseline else None,
            after=after,
            num_examples=num_examples,
            is_held_out=self._is_held_out,
            is_from_base=bool(baseline and baseline.is_base),
            rise=rise,
        )

    async def _rise(self) -> Rise | None:
        """Returns the rise from the lowest loss to the final model's, if it is clear.

        This costs little, because the learner remembers the examples that it has just evaluated.
        """
        lowest = await read_lowest(self._folder)
        if lowest is None:
            return None
        progress = self._shell.node.read.progress()
        try:
            final = await self._standard_score()
            return lowest.rise_to(final, progress.tokens_merged, progress.epoch)
        except (P2PDilocoError, ValidationError) as error:  # A result cannot hold every loss.
            logger.warning("the final loss could not be compared with the lowest: %s", error)
            return None

    async def _standard_score(self) -> HeldOutScore:
        """Evaluates what `export` would write now. Raises P2PDilocoError."""
        anchors = await self._exported_model()
        return (await self._learner.evaluate_anchors(anchors, wants_answers=False)).score

    async def _keep_general(
        self, model: int, final: Sequence[Vector], before: Responses | None
    ) -> None:
        budget_s = trained_answers_budget_s(self._costs().elapsed_s)
        after = await self._responses(final, budget_s) if before else None
        result = compare(before, after).general if before and after else None
        if result is None:
            return
        weights = await self._storage.compute(partial(digest_of, final))
        self._general = StoredGeneral(model=model, weights=weights, result=result)
        with logging_store_errors():
            await asyncio.to_thread(write_general, self._storage.store.directory, self._general)

    async def _responses(self, anchors: Sequence[Vector], budget_s: float) -> Responses | None:
        """Returns the responses to the general chats, or None if there are none."""
        try:
            reply = await self._learner.evaluate_anchors(
                anchors, wants_answers=True, answers_s=budget_s
            )
        except P2PDilocoError as error:
            logger.warning("the result will lack the general chats: %s", error)
            return None
        return reply.responses if reply.responses.general_losses else None

    def _seeded_base(self) -> list[Vector] | None:
        """Returns the first weights, if they follow from the seed. This blocks."""
        anchors = []
        for fragment in self._storage.replica.fragments:
            state = seeded_state(self._spec, fragment)
            if state is None:
                return None
            anchors.append(state.anchor)
        return anchors

    async def _first_baseline(self) -> _Baseline | None:
        """Returns the stored baseline, or else evaluates the first model, and stores its scores."""
        stored = await asyncio.to_thread(read_json, self._folder / BASELINE_FILE, _Baseline)
        if stored:
            return stored
        try:
            anchors = await self._until_ready()
            read = self._shell.node.read
            if read.progress().is_ending:
                return None
            is_base = all(head.version <= 0 for head in read.heads())
            baseline = await self._baseline_of(anchors, is_base=is_base)
        except P2PDilocoError as error:
            logger.warning("the result will lack the scores before training: %s", error)
            return None
        if is_base:
            responses = await self._base_responses(anchors)
            baseline = _Baseline.model_validate(dict(baseline) | {"responses": responses})
        with logging_store_errors():
            await asyncio.to_thread(write_json, self._folder / BASELINE_FILE, baseline)
        return baseline

    async def _until_ready(self) -> list[Vector]:
        """Waits for the learner and a whole model, and returns that model."""
        await self._shell.changes.until(lambda: self._learner.is_failing or self._can_evaluate)
        anchors = self._storage.replica.anchors()
        if self._learner.is_failing or not anchors:
            raise P2PDilocoError("the learner keeps failing")
        return anchors

    async def _exported_model(self) -> list[Vector]:
        """Returns what `export` writes, which is an average if the run had no planned end."""
        anchors = await self._until_ready()
        states = [self._storage.replica.state(p) for p in range(len(anchors))]
        averaged = await self._average.up_to(list(filter(None, states))) if self._average else None
        return [each.values for each in averaged] if averaged else anchors

    def _sample_share(self) -> float:
        return own_result_share(self._costs(), self._learner.evaluations.held_out)

    def _costs(self) -> Costs:
        return self._learner.evaluations.account.costs(asyncio.get_running_loop().time())

    async def _baseline_of(self, anchors: Sequence[Vector], *, is_base: bool) -> _Baseline:
        sample_share = self._sample_share()
        scores, _ = await self._evaluate(anchors, sample_share)
        return _Baseline(scores=scores, sample_share=sample_share, is_base=is_base)

    async def _base_responses(self, base: Sequence[Vector]) -> Responses | None:
        return await self._responses(base, answers_budget_s(self._costs().elapsed_s))

    async def _evaluate(self, anchors: Sequence[Vector], sample_share: float) -> tuple[Scores, int]:
        """Returns the scores and their number of examples. Raises P2PDilocoError."""
        reply = await self._learner.evaluate_anchors(
            anchors, wants_answers=False, sample_share=sample_share
        )
        try:
            return Scores(loss=reply.loss, accuracy=reply.score.accuracy), reply.num_examples
        except ValidationError as error:
            raise P2PDilocoError(f"the loss is {reply.loss}") from error


async def stored_result(directory: Path) -> MemberResult | None:
    """Returns the last result of the node in this directory, if it has one."""
    path = RunFiles.in_directory(directory).data / RESULT_FILE
    return await asyncio.to_thread(read_json, path, MemberResult)


async def read_lowest(folder: Path) -> Lowest | None:
    return await asyncio.to_thread(read_json, folder / LOWEST_FILE, Lowest)


async def keep_lowest(
    folder: Path,
    shell: NodeShell,
    evaluations: LocalEvaluations,
    evaluate_merged: Callable[[], Awaitable[HeldOutScore]],
) -> None:
    """Evaluates the merged model after each of the learner's own evaluations, until cancelled.

    Both count against the learner's budget for evaluations.
    """
    lowest = await read_lowest(folder)
    num_seen = 0

    def has_evaluated() -> bool:
        return evaluations.num_points > num_seen

    while True:
        await shell.changes.until(has_evaluated)
        num_seen = evaluations.num_points
        progress = shell.node.read.progress()
        if progress.is_ending or not progress.tokens_merged:
            continue
        try:
            score = await evaluate_merged()
        except P2PDilocoError as error:
            logger.warning("the merged model could not be evaluated: %s", error)
            continue
        if math.isfinite(score.loss):
            newest = Lowest(score=score, tokens=progress.tokens_merged, epoch=progress.epoch)
            lowest = lowest.followed_by(newest) if lowest else newest
            with logging_store_errors():
                await asyncio.to_thread(write_json, folder / LOWEST_FILE, lowest)
