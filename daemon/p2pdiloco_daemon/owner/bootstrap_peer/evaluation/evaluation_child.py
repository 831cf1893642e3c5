"""Evaluates a model on held-out data, and generates its answers to prompts, in a child process.

The bootstrap peer loads no model itself. `evaluate` starts the child, which runs `_evaluate_here`.
This is the way to evaluate whenever the owner's learner is not available; see `own_learner.py`.

A model is passed as the anchors of its fragments. The module also tells whether a run can be
evaluated at all, and whether this machine has the memory for it.
"""

import asyncio
import math
import mmap
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryFile
from typing import IO, TYPE_CHECKING, NamedTuple

from p2pdiloco.errors import UserError
from p2pdiloco.models.memory.fit import USABLE_SHARE
from p2pdiloco.optim.fragment_state import unpack_state
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.paging import pieces
from p2pdiloco.planning.answers import ANSWERS_S_MAX
from p2pdiloco.planning.evaluation import STANDARD_SAMPLE, UNKNOWN_SIZE, HeldOutSize
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.owner.preflight.signing import read_signed_spec
from p2pdiloco_daemon.status.whole_run import GeneralResult, Sample
from p2pdiloco_daemon.storage.files import disk_access
from p2pdiloco_daemon.storage.genesis_states import base_path
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.system.memory import free_host_bytes
from p2pdiloco_daemon.system.processes.call import (
    ChildFailed,
    ChildFunction,
    ChildHung,
    Timeouts,
    call_in_child,
    serve,
)
from p2pdiloco_daemon.system.processes.priority import work_in_background
from p2pdiloco_daemon.system.processes.shared_memory import open_memory_file
from p2pdiloco_daemon.system.processes.watchdog import Activity, Watchdog
from p2pdiloco_daemon.system.progress import EXAMPLE, TENSOR, Count
from p2pdiloco_daemon.training.learner.comparison import compare
from p2pdiloco_daemon.training.learner.example_results import keep_example_results
from p2pdiloco_daemon.training.learner.messages import HeldOutScore, Responses
from p2pdiloco_daemon.training.learner.supervision.lending import mapped_anchors
from p2pdiloco_daemon.training.learner.weights_digest import digest_of
from p2pdiloco_daemon.training.memory.estimates import evaluation_bytes

if TYPE_CHECKING:
    from transformers import PreTrainedModel

    from p2pdiloco.tasks.base import Task
    from p2pdiloco_daemon.owner.preflight.model_placement import ModelPlacement

DRY_TIMEOUTS = Timeouts(total_s=300.0)
"""The time limit of a child that only checks whether the model fits in memory."""

_LOADING = Count("Loading the model to evaluate it", TENSOR)


class GaveWay(Exception):
    """The evaluation was cancelled for this machine's node, or for a more urgent evaluation.

    This is no failure, and the schedule decides again.
    """


class NotEnoughMemory(UserError):
    """This machine does not have enough free memory for an evaluation now."""


class EvaluationHangs(UserError):
    """The child process hung before it had any result."""


class EvaluationOptions(NamedTuple):
    """How to evaluate, and what to do besides evaluating the given anchors."""

    base: bool = False
    """Whether to evaluate the model before training too."""
    answers: bool = False
    """Whether to generate the answers to the sample prompts and the loss on the general chats,
    before and after training."""
    is_urgent: bool = False
    """Whether the child runs at normal priority, instead of in the background."""
    is_final: bool = False
    """Whether the run has ended, so that no later evaluation makes up for a failure."""
    sample_share: float = STANDARD_SAMPLE
    """The size of the sample, relative to the standard one."""
    answers_s: float = ANSWERS_S_MAX
    """The time in which the base may write its answers. A trained model has `ANSWERS_S_MAX`."""
    loss: bool = True
    """Whether to compute the loss of the given anchors."""


class Findings(NamedTuple):
    """The results of one evaluation. Whatever was not asked for, or not reached, stays empty."""

    merged: HeldOutScore | None = None
    """The result of the given anchors."""
    base: HeldOutScore | None = None
    samples: tuple[Sample, ...] = ()
    problem: str | None = None
    """Why the evaluation ended before it had everything that was wanted."""
    sample_share: float = STANDARD_SAMPLE
    """The sample on which the results were computed."""
    held_out: HeldOutSize = UNKNOWN_SIZE
    standard_sample_s: float = 0.0
    """The time of a loss on the standard sample. Only a child reports this and `held_out`."""
    general: GeneralResult | None = None
    """It comes with the samples, if the run has general chats."""


class EvaluationRequest(NamedTuple):
    """What the child process is asked to do."""

    directory: Path
    wanted: EvaluationOptions
    has_anchors: bool = False
    """Whether the child's stdin is a file with the weights to evaluate."""
    is_dry: bool = False
    """Whether the child only checks that the model fits in memory."""
    threads: int = 1
    device: str = "auto"
    limit_bytes: int | None = None
    """The `--memory` of the owner's node, which holds for the whole machine."""


class Update(NamedTuple):
    """A heartbeat of the child, with its findings so far and the progress of its present work."""

    found: Findings
    progress: Count


EVALUATE = ChildFunction(
    "p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluation_child",
    EvaluationRequest,
    Update,
    Findings,
)
"""The child's entry point."""


def count_of_losses(has_model: bool, wanted: EvaluationOptions) -> Count:
    """Returns the count with which the losses of an evaluation begin. Each model is a part."""
    models = ["the final model" if wanted.is_final else "the model"] if has_model else []
    if wanted.base:
        models.append("the base model")
    return Count(f"Evaluating {' and '.join(models)}", EXAMPLE, num_parts=len(models))


def count_of_answers(num_models_done: int) -> Count:
    return Count("Writing the sample answers", "model", num_models_done, total=2)


def why_not_evaluated(spec: RunSpec) -> str | None:
    """Returns why no bootstrap peer can evaluate this run's model, if that is so."""
    if not (spec.traits.has_held_out or spec.traits.rolls_out):
        return spec.traits.why_not_evaluated
    if spec.data.source == "own":
        return "the members keep their data to themselves, and evaluate the final model on it"
    return None


async def why_no_room(spec: RunSpec, directory: Path, device: str) -> str | None:
    """Returns why this machine lacks the memory to evaluate, or None if it has enough.

    If the host's memory is too small, a child looks for a GPU, which the daemon itself must not
    touch.
    """
    if evaluation_bytes(spec) <= USABLE_SHARE * await asyncio.to_thread(free_host_bytes):
        return None
    try:
        request = EvaluationRequest(
            directory, EvaluationOptions(is_urgent=True), is_dry=True, device=device
        )
        return (await call_in_child(EVALUATE, request, DRY_TIMEOUTS)).problem
    except (UserError, ChildFailed) as error:
        return str(error)


async def evaluate(
    spec: RunSpec,
    directory: Path,
    anchors: Sequence[Vector],
    wanted: EvaluationOptions,
    threads: int = 1,
    device: str = "auto",
    limit_bytes: int | None = None,
    on_count: Callable[[Count], None] = lambda _: None,
) -> Findings:
    """Evaluates the anchors, if any, in a child process, along with whatever `wanted` asks for.

    A returned loss may be NaN. If the child fails after its first result, the findings so far are
    returned with a `problem`. An earlier failure raises UserError or OSError.
    """
    found = Findings()
    watchdog = Watchdog()
    evaluating = Activity.PLAYING if spec.traits.rolls_out else Activity.SCORING

    async def keep(update: Update) -> None:
        nonlocal found
        found = update.found
        on_count(update.progress)
        watchdog.progress(Activity.LOADING if update.progress.unit == TENSOR else evaluating)

    on_count(_LOADING)
    request = EvaluationRequest(
        directory, wanted, bool(anchors), threads=threads, device=device, limit_bytes=limit_bytes
    )
    opening = weights_file(directory, anchors, evaluation_bytes(spec)) if anchors else nullcontext()
    try:
        async with opening as weights:
            findings = await call_in_child(
                EVALUATE, request, stdin=weights, on_progress=keep, watchdog=watchdog
            )
    except (UserError, ChildFailed) as error:
        if not (found.merged or found.base):
            error_type = EvaluationHangs if isinstance(error, ChildHung) else UserError
            raise error_type(str(error)) from error
        return found._replace(problem=str(error))
    # A child that returns normally reports only one problem: that the model does not fit.
    if findings.problem:
        raise NotEnoughMemory(findings.problem)
    return findings


@asynccontextmanager
async def weights_file(
    directory: Path, anchors: Sequence[Vector], spare_bytes: int = 0
) -> AsyncIterator[IO[bytes]]:
    """Yields an unnamed file with the anchors, for another process to read.

    The file is in memory, or on disk if less than `spare_bytes` of memory would stay free.
    """
    file = await asyncio.to_thread(_unnamed_file, directory, anchors, spare_bytes)
    try:
        yield file
    finally:
        await asyncio.to_thread(file.close)


def _unnamed_file(directory: Path, anchors: Sequence[Vector], spare_bytes: int) -> IO[bytes]:
    num_bytes = sum(anchor.nbytes for anchor in anchors)
    if free_host_bytes() >= max(spare_bytes, num_bytes) + num_bytes:
        fd = open_memory_file(num_bytes)
        with mmap.mmap(fd, num_bytes) as memory:
            for anchor in anchors:
                for piece in pieces(anchor):
                    memory.write(piece.data)
        return open(fd, "rb", buffering=0)
    file = TemporaryFile(dir=directory)  # noqa: SIM115  # the caller closes it
    try:
        file.writelines(piece.data for anchor in anchors for piece in pieces(anchor))
        file.flush()
    except OSError:
        file.close()
        raise
    return file


def _evaluate_here(request: EvaluationRequest, report: Callable[[Update], None]) -> Findings:
    """Evaluates in the child process, unless the model does not fit."""
    if not request.wanted.is_urgent:
        work_in_background()
    # These imports take seconds, which should be spent at low priority too.
    import torch

    from p2pdiloco.tasks import open_task
    from p2pdiloco_daemon.owner.preflight.model_placement import NoRoom, place_for_evaluation
    from p2pdiloco_daemon.training.learner.child.heartbeat import heartbeats

    quiet_libraries()
    torch.set_num_threads(request.threads)
    signed = read_signed_spec(request.directory)
    assert signed, "the bootstrap peer is running"
    try:
        placement = place_for_evaluation(signed.spec, request.device, request.limit_bytes)
    except NoRoom as error:
        return Findings(problem=f"the model {error}")
    if request.is_dry:
        return Findings()
    task = open_task(signed.spec, RunFiles.in_directory(request.directory))
    evaluation = _Evaluation(request, task, placement, report)
    with heartbeats(evaluation.beat):
        return evaluation.run()


class _Evaluation:
    """The work of the child, which reports each result at once so that none is lost."""

    def __init__(
        self,
        request: EvaluationRequest,
        task: "Task",
        placement: "ModelPlacement",
        report: Callable[[Update], None],
    ) -> None:
        self._request = request
        self._task = task
        self._placement = placement
        self._report = report
        self._found = Findings(sample_share=request.wanted.sample_share)
        self._count = _LOADING
        self._timed_s: list[float] = []
        """The time of each loss whose examples were all new."""

    def beat(self) -> None:
        self._report(Update(self._found, self._count))

    def run(self) -> Findings:
        request = self._request
        spec = self._task.spec
        # An RL run is evaluated by its reward, and `_evaluate_reward` loads its own model.
        model = None if spec.traits.rolls_out else self._load()
        if model is not None:
            self._found = self._found._replace(held_out=self._task.held_out_size())
        losses = count_of_losses(request.has_anchors, request.wanted)
        if request.has_anchors:
            sizes = [fragment.size for fragment in fragments_of(spec)]
            anchors = mapped_anchors(sys.stdin.fileno(), sizes)
        if request.has_anchors and request.wanted.loss:
            self._found = self._found._replace(merged=self._score(model, anchors, losses))
            self.beat()
        if request.wanted.base:
            last = losses._replace(part=losses.num_parts - 1)
            self._found = self._found._replace(base=self._score(model, self._base(), last))
            self.beat()
        if self._timed_s:
            sample_s = fmean(self._timed_s) / request.wanted.sample_share
            self._found = self._found._replace(standard_sample_s=sample_s)
        if request.wanted.answers and request.has_anchors and model is not None:
            self._begin(count_of_answers(0))
            before = self._responses(model, self._base(), request.wanted.answers_s)
            self._begin(count_of_answers(1))
            samples, general = compare(before, self._responses(model, anchors, ANSWERS_S_MAX))
            self._found = self._found._replace(samples=samples, general=general)
        return self._found

    def _base(self) -> list[Vector]:
        return base_anchors(self._request.directory, self._task.spec)

    def _begin(self, count: Count) -> None:
        self._count = count
        self.beat()

    def _load(self) -> "PreTrainedModel":
        from p2pdiloco.models.loader import counting_tensors
        from p2pdiloco_daemon.owner.preflight.model_placement import load_to_evaluate

        def on_tensor(num_loaded: int, num_tensors: int) -> None:
            self._count = _LOADING._replace(done=num_loaded, total=num_tensors)
            if num_loaded in (0, num_tensors):
                self.beat()

        def on_examples(num_done: int, num_examples: int) -> None:
            self._begin(self._count._replace(done=num_done, total=num_examples))

        with counting_tensors(on_tensor):
            model = load_to_evaluate(self._task, self._placement)
        keep_example_results(self._task, self._placement.precision, on_examples)
        return model

    def _score(
        self, model: "PreTrainedModel | None", anchors: Sequence[Vector], count: Count
    ) -> HeldOutScore:
        from p2pdiloco.models.run_model import set_weights

        task = self._task
        self._begin(count)
        if model is None:
            return _evaluate_reward(task, self._placement, anchors)
        began_at = time.monotonic()
        set_weights(model, task.spec, anchors)
        score = _evaluate_loss(task, model, self._request.wanted.sample_share, digest_of(anchors))
        if not task.evaluation_cache.was_reused:
            self._timed_s.append(time.monotonic() - began_at)
        return score

    def _responses(
        self, model: "PreTrainedModel", anchors: Sequence[Vector], budget_s: float
    ) -> Responses:
        from p2pdiloco.models.run_model import set_weights
        from p2pdiloco_daemon.training.learner.answers import responses_of

        set_weights(model, self._task.spec, anchors)
        return responses_of(self._task, model, budget_s)


def base_anchors(directory: Path, spec: RunSpec) -> list[Vector]:
    """Returns the untrained weights as mapped files, since another copy may not fit in memory."""
    assert spec.genesis
    digests = spec.predecessor.base_digests if spec.predecessor else spec.genesis.state_digests
    anchors = []
    for p, digest in zip(fragments_of(spec), digests, strict=True):
        path = base_path(directory, p.index, spec)
        with disk_access(path), path.open("rb") as file:
            data = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
        anchors.append(unpack_state(data, p.index, p.size, digest).anchor)
    return anchors


def _evaluate_loss(
    task: "Task", model: "PreTrainedModel", sample_share: float, digest: str
) -> HeldOutScore:
    score = task.score_once(model, sample_share, digest)
    if score is None:
        raise UserError("the run's task has no held-out evaluation")
    accuracy = None if math.isnan(score.accuracy) else score.accuracy
    return HeldOutScore(
        score.nats_per_token,
        accuracy,
        num_examples=score.num_examples,
        examples=score.reported_examples(),
    )


def _evaluate_reward(
    task: "Task", placement: "ModelPlacement", anchors: Sequence[Vector]
) -> HeldOutScore:
    """Plays the held-out tasks, and returns the negated mean reward as the loss.

    Each call loads a new policy, because a generation engine takes over the model that it is given.
    """
    from p2pdiloco.models.hardware.accelerators import avoiding_fp16
    from p2pdiloco.models.run_model import set_weights
    from p2pdiloco_daemon.training.rl.held_out import HELD_OUT_TASKS, play_unseen

    with avoiding_fp16():
        policy = task.policy(placement.precision, placement.device)
    set_weights(policy, task.spec, anchors)
    played = play_unseen(task.spec, task.files, policy, HELD_OUT_TASKS)
    return HeldOutScore(
        -played.reward, precision=placement.precision, num_examples=played.num_tasks
    )


if __name__ == "__main__":
    serve(EVALUATE, _evaluate_here)
