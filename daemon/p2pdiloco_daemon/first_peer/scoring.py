"""Evaluates a model on held-out data and has it answer prompts, in a child process."""

import asyncio
import math
import mmap
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, TYPE_CHECKING, NamedTuple

from p2pdiloco.errors import UserError
from p2pdiloco.models.fit import USABLE_SHARE
from p2pdiloco.optim.fragment_state import unpack_state
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.paging import pieces
from p2pdiloco.planning.evaluation import FULL_SAMPLE
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.learner.lending import mapped_anchors
from p2pdiloco_daemon.learner.messages import Answers, Measured
from p2pdiloco_daemon.limits.estimates import scorer_bytes
from p2pdiloco_daemon.preflight.signing import read_signed_spec
from p2pdiloco_daemon.status.whole_run import Answer, Sample
from p2pdiloco_daemon.storage.files import disk_access
from p2pdiloco_daemon.storage.genesis_states import genesis_path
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
from p2pdiloco_daemon.system.processes.watchdog import (
    DEADLINE_S,
    LONG_DEADLINE_S,
    Activity,
    Watchdog,
)

if TYPE_CHECKING:
    from transformers import PreTrainedModel

    from p2pdiloco.tasks.base import Task
    from p2pdiloco_daemon.preflight.room import Room

DRY_TIMEOUTS = Timeouts(total_s=300.0)
HELD_OUT_TASKS = 64
"""The tasks of an RL evaluation, with fixed noise. They give a 0 or 1 reward within 0.06."""


class GaveWay(ConnectionError):
    """The evaluation was ended, because this machine's node has started, pauses or leaves."""


class NotEnoughMemory(UserError):
    """This machine has no room for an evaluation now."""


class ScorerHangs(UserError):
    """The child has hung before its first result."""


class ScoreOptions(NamedTuple):
    """What the child does, beside evaluating the anchors that it is given."""

    base: bool = False
    samples: bool = False
    is_urgent: bool = False
    is_final: bool = False
    """Whether the run has ended, so that no later evaluation makes up for a failure."""
    sample_share: float = FULL_SAMPLE


class Findings(NamedTuple):
    merged: Measured | None = None
    base: Measured | None = None
    samples: tuple[Sample, ...] = ()
    problem: str | None = None
    """Why the child has ended before it had all that was wanted."""
    sample_share: float = FULL_SAMPLE
    """The part of the held-out sample that the scores are of."""


class ScoreRequest(NamedTuple):
    directory: Path
    wanted: ScoreOptions
    has_anchors: bool = False
    """They come on the child's stdin."""
    is_dry: bool = False
    """Whether the child only looks for room."""
    threads: int = 1
    device: str = "auto"


SCORE = ChildFunction("p2pdiloco_daemon.first_peer.scoring", ScoreRequest, Findings, Findings)


def why_unscored(spec: RunSpec) -> str | None:
    """Returns why no bootstrap peer can evaluate this run's model, if that is so."""
    if not (spec.traits.has_held_out or spec.traits.rolls_out):
        return spec.traits.why_unscored
    if spec.data.source == "own":
        return "the members keep their data to themselves; their pages show their held-out loss"
    return None


async def why_no_room(spec: RunSpec, directory: Path, device: str) -> str | None:
    """Returns why this machine cannot evaluate, if that is so. Only a child may ask a GPU."""
    if scorer_bytes(spec) <= USABLE_SHARE * await asyncio.to_thread(free_host_bytes):
        return None
    try:
        request = ScoreRequest(directory, ScoreOptions(is_urgent=True), is_dry=True, device=device)
        return (await call_in_child(SCORE, request, DRY_TIMEOUTS)).problem
    except (UserError, ChildFailed) as error:
        return str(error)


async def examine(
    spec: RunSpec,
    directory: Path,
    anchors: Sequence[Vector],
    wanted: ScoreOptions,
    threads: int = 1,
    patience: int = 1,
    device: str = "auto",
) -> Findings:
    """Evaluates the anchors, if any, and then does what else is wanted. A loss may be NaN.
    Raises UserError or OSError, unless the child has found something before it failed.
    `patience` is a factor on the watchdog's deadlines."""
    found, plays = Findings(), spec.traits.rolls_out
    watchdog = Watchdog(patience * (LONG_DEADLINE_S if plays else DEADLINE_S))

    async def keep(findings: Findings) -> None:
        nonlocal found
        found = findings
        watchdog.progress(Activity.PLAYING if plays else Activity.SCORING)

    request = ScoreRequest(
        directory, wanted, has_anchors=bool(anchors), threads=threads, device=device
    )
    opening = weights_file(directory, anchors, scorer_bytes(spec)) if anchors else nullcontext()
    try:
        async with opening as weights:
            findings = await call_in_child(
                SCORE, request, stdin=weights, on_progress=keep, watchdog=watchdog
            )
    except (UserError, ChildFailed) as error:
        if not (found.merged or found.base):
            raise (ScorerHangs if isinstance(error, ChildHung) else UserError)(
                str(error)
            ) from error
        return found._replace(problem=str(error))
    if findings.problem:
        raise NotEnoughMemory(findings.problem)
    return findings


@asynccontextmanager
async def weights_file(
    directory: Path, anchors: Sequence[Vector], spare_bytes: int = 0
) -> AsyncIterator[IO[bytes]]:
    """Yields an unnamed file in memory, or on disk if that would not leave `spare_bytes`."""
    file = await asyncio.to_thread(_unnamed_file, directory, anchors, spare_bytes)
    try:
        yield file
    finally:
        await asyncio.to_thread(file.close)


def samples_of(before: Answers, after: Answers) -> tuple[Sample, ...]:
    pairs = zip(before, after, strict=True)
    return tuple(Sample(old[0], Answer(*old[1:]), Answer(*new[1:])) for old, new in pairs)


def _unnamed_file(directory: Path, anchors: Sequence[Vector], spare_bytes: int) -> IO[bytes]:
    num_bytes = sum(anchor.nbytes for anchor in anchors)
    if free_host_bytes() >= max(spare_bytes, num_bytes) + num_bytes:
        fd = open_memory_file(num_bytes)
        with mmap.mmap(fd, num_bytes) as memory:
            for piece in (piece for anchor in anchors for piece in pieces(anchor)):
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


def _score_here(request: ScoreRequest, report: Callable[[Findings], None]) -> Findings:
    """Evaluates in the child, and reports each result at once so that no failure loses it."""
    if not request.wanted.is_urgent:
        work_in_background()
    # imported late: this takes seconds, which should be spent at low priority too
    import torch

    from p2pdiloco.models.run_model import set_weights
    from p2pdiloco.tasks import open_task
    from p2pdiloco_daemon.learner.answers import answers_of
    from p2pdiloco_daemon.learner.heartbeat import heartbeats
    from p2pdiloco_daemon.preflight.room import NoRoom, load_to_score, room_to_score

    quiet_libraries()
    torch.set_num_threads(request.threads)
    signed = read_signed_spec(request.directory)
    assert signed, "the bootstrap peer is running"
    try:
        room = room_to_score(signed.spec, request.device)
    except NoRoom as error:
        return Findings(problem=f"the model {error}")
    if request.is_dry:
        return Findings()
    task = open_task(signed.spec, RunFiles.in_directory(request.directory))
    model = None if signed.spec.traits.rolls_out else load_to_score(task, room)

    def measure(anchors: Sequence[Vector]) -> Measured:
        if model is None:
            return _measure_reward(task, room, anchors)
        set_weights(model, task.spec, anchors)
        return _measure(task, model, request.wanted.sample_share)

    found = Findings(sample_share=request.wanted.sample_share)
    report(found)
    with heartbeats(lambda: report(found)):
        if request.has_anchors:
            sizes = [fragment.size for fragment in fragments_of(signed.spec)]
            anchors = mapped_anchors(sys.stdin.fileno(), sizes)
            found = found._replace(merged=measure(anchors))
            report(found)
        if request.wanted.base:
            report(
                found := found._replace(base=measure(base_anchors(request.directory, signed.spec)))
            )
        if request.wanted.samples and request.has_anchors and model is not None:
            set_weights(model, task.spec, base_anchors(request.directory, signed.spec))
            before = answers_of(task, model)
            set_weights(model, task.spec, anchors)
            found = found._replace(samples=samples_of(before, answers_of(task, model)))
    return found


def base_anchors(directory: Path, spec: RunSpec) -> list[Vector]:
    """Returns the initial weights as mapped files, since another copy may not fit in memory."""
    assert spec.genesis
    anchors = []
    for p, digest in zip(fragments_of(spec), spec.genesis.state_digests, strict=True):
        with disk_access(path := genesis_path(directory, p.index)), path.open("rb") as file:
            data = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
        anchors.append(unpack_state(data, p.index, p.size, digest).anchor)
    return anchors


def _measure(task: "Task", model: "PreTrainedModel", sample_share: float) -> Measured:
    score = task.score_part(model, sample_share)
    if score is None:
        raise UserError("the run's task has no held-out evaluation")
    accuracy = None if math.isnan(score.accuracy) else score.accuracy
    return Measured(score.nats_per_token, accuracy, num_examples=score.num_examples)


def _measure_reward(task: "Task", room: "Room", anchors: Sequence[Vector]) -> Measured:
    """Plays the held-out tasks with a new policy, since an engine takes its model over."""
    from p2pdiloco.models.accelerators import avoiding_fp16
    from p2pdiloco.models.run_model import set_weights
    from p2pdiloco_daemon.rl.held_out import play_unseen

    with avoiding_fp16():
        policy = task.policy(room.precision, room.device)
    set_weights(policy, task.spec, anchors)
    reward = play_unseen(task.spec, task.files, policy, HELD_OUT_TASKS).reward
    return Measured(-reward, precision=room.precision)


if __name__ == "__main__":
    serve(SCORE, _score_here)
