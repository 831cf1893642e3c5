"""Scores a model on held-out data and has it answer prompts, in a child process."""

import asyncio
import math
import mmap
import sys
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from itertools import islice
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, TYPE_CHECKING, NamedTuple

import numpy as np

from p2pdiloco.errors import UserError
from p2pdiloco.models.fit import USABLE_SHARE
from p2pdiloco.optim.fragment_state import unpack_state
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.paging import pieces
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.first_peer.best_model import split_anchors
from p2pdiloco_daemon.limits.estimates import scorer_bytes
from p2pdiloco_daemon.preflight.signing import read_signed_spec
from p2pdiloco_daemon.status.whole_run import Answer, Sample
from p2pdiloco_daemon.storage.files import disk_access
from p2pdiloco_daemon.storage.genesis_states import genesis_path
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.system.memory import free_host_bytes, free_memory_bytes
from p2pdiloco_daemon.system.processes.call import (
    ChildFailed,
    ChildFunction,
    Timeouts,
    call_in_child,
    serve,
)
from p2pdiloco_daemon.system.processes.priority import work_in_background
from p2pdiloco_daemon.system.processes.shared_memory import open_memory_file

if TYPE_CHECKING:
    from transformers import PreTrainedModel

    from p2pdiloco.tasks.base import Prompt, Task

TIMEOUTS = Timeouts(total_s=3600.0)
"""Enough for billions of parameters on one busy core."""
DRY_TIMEOUTS = Timeouts(total_s=300.0)
NUM_SAMPLES, PROMPT_CHARS_MAX = 3, 500
"""With their answers, they fit a screen."""
PROMPTS_LOOKED_AT = 32
"""Enough to find some that differ."""
ANSWERS_S = 45.0
"""For all answers of one model, so that the owner waits at most a minute and a half."""


class Measured(NamedTuple):
    loss: float
    """In nats per token."""
    accuracy: float | None = None


class Wanted(NamedTuple):
    """What a child does, beside scoring the anchors that it is given."""

    base: bool = False
    samples: bool = False
    is_urgent: bool = False


class Findings(NamedTuple):
    merged: Measured | None = None
    base: Measured | None = None
    samples: tuple[Sample, ...] = ()
    problem: str | None = None
    """Why the child has ended before it had all that was wanted."""


class ScoreRequest(NamedTuple):
    directory: Path
    wanted: Wanted
    has_anchors: bool = False
    """They come on the child's stdin."""
    is_dry: bool = False
    """Whether the child only looks for room."""


SCORE = ChildFunction("p2pdiloco_daemon.first_peer.scoring", ScoreRequest, Findings, Findings)


def why_unscored(spec: RunSpec) -> str | None:
    """Returns why no first peer can score this run's model, if that is so."""
    if spec.traits.why_unscored:
        return spec.traits.why_unscored
    if spec.data.source == "own":
        return "the members keep their data to themselves; their pages show their held-out loss"
    return None


async def why_no_room(spec: RunSpec, directory: Path) -> str | None:
    """Returns why this machine cannot score, if that is so. Only a child may ask a GPU."""
    if scorer_bytes(spec) <= USABLE_SHARE * await asyncio.to_thread(free_host_bytes):
        return None
    try:
        request = ScoreRequest(directory, Wanted(is_urgent=True), is_dry=True)
        await call_in_child(SCORE, request, DRY_TIMEOUTS)
    except (UserError, ChildFailed) as error:
        return f"it does not score, since {error}; the members' pages show the held-out loss"
    return None


async def examine(
    spec: RunSpec, directory: Path, anchors: Sequence[Vector], wanted: Wanted
) -> Findings:
    """Scores the anchors, if there are any, and then does what else is wanted. A loss may be NaN.
    Raises UserError or OSError, unless the child has found something before it failed."""
    found: list[Findings] = []

    async def keep(findings: Findings) -> None:
        found.append(findings)

    weights = await asyncio.to_thread(_unnamed_file, spec, directory, anchors) if anchors else None
    try:
        request = ScoreRequest(directory, wanted, has_anchors=bool(anchors))
        return await call_in_child(SCORE, request, TIMEOUTS, stdin=weights, on_progress=keep)
    except (UserError, ChildFailed) as error:
        if not found:
            raise UserError(str(error)) from error
        return found[-1]._replace(problem=str(error))
    finally:
        if weights:
            await asyncio.to_thread(weights.close)


def _unnamed_file(spec: RunSpec, directory: Path, anchors: Sequence[Vector]) -> IO[bytes]:
    """Returns a file in memory, or on disk where memory is short."""
    num_bytes = sum(anchor.nbytes for anchor in anchors)
    if free_host_bytes() >= scorer_bytes(spec) + num_bytes:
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
    """Reports each score at once, so that no later failure loses it."""
    if not request.wanted.is_urgent:
        work_in_background()
    # imported late: this takes seconds, which should be spent at low priority too
    from p2pdiloco.models.run_model import set_weights
    from p2pdiloco.tasks import open_task
    from p2pdiloco_daemon.preflight.room import NoRoom, load_to_score, room_to_score

    quiet_libraries()
    signed = read_signed_spec(request.directory)
    assert signed, "the first peer is running"
    try:
        room = room_to_score(signed.spec)
    except NoRoom as error:
        raise UserError(f"the model {error}") from error
    if request.is_dry:
        return Findings()
    task = open_task(signed.spec, RunFiles.in_directory(request.directory))
    model, found = load_to_score(task, room), Findings()
    if request.has_anchors:
        set_weights(model, task.spec, anchors := _anchors_on_stdin(signed.spec))
        report(found := Findings(merged=_measure(task, model)))
    if request.wanted.base:
        set_weights(model, task.spec, _base_anchors(request.directory, signed.spec))
        report(found := found._replace(base=_measure(task, model)))
    if request.wanted.samples and (prompts := _prompts_to_show(task)):
        set_weights(model, task.spec, _base_anchors(request.directory, signed.spec))
        before = _answers(task, model, prompts)
        set_weights(model, task.spec, anchors)
        after = _answers(task, model, prompts)
        texts = [_end_of(each.text.strip()) for each in prompts]
        found = found._replace(samples=tuple(map(Sample, texts, before, after)))
    return found


def _anchors_on_stdin(spec: RunSpec) -> list[Vector]:
    sizes = [fragment.size for fragment in fragments_of(spec)]
    weights = mmap.mmap(sys.stdin.fileno(), 4 * sum(sizes), access=mmap.ACCESS_READ)
    return split_anchors(np.frombuffer(weights, np.float32), sizes)


def _base_anchors(directory: Path, spec: RunSpec) -> list[Vector]:
    """Maps the genesis files, since there may be no room for another copy of the weights."""
    assert spec.genesis
    anchors = []
    for p, digest in zip(fragments_of(spec), spec.genesis.state_digests, strict=True):
        with disk_access(path := genesis_path(directory, p.index)), path.open("rb") as file:
            data = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
        anchors.append(unpack_state(data, p.index, p.size, digest).anchor)
    return anchors


def _measure(task: "Task", model: "PreTrainedModel") -> Measured:
    if (score := task.score(model)) is None:
        raise UserError("the run's task has no held-out score")
    return Measured(score.nats_per_token, None if math.isnan(score.accuracy) else score.accuracy)


def _prompts_to_show(task: "Task") -> list["Prompt"]:
    distinct = dict.fromkeys(islice(task.prompts(), PROMPTS_LOOKED_AT))
    return [each for each in distinct if each.text.strip()][:NUM_SAMPLES]


def _answers(task: "Task", model: "PreTrainedModel", prompts: Sequence["Prompt"]) -> list[Answer]:
    """Widens a base in 16 bits once and not for each token, if that leaves ample memory."""
    from torch.nn.utils import parametrize

    has_room = 2 * 4 * model.num_parameters() <= free_memory_bytes(str(model.device))
    with parametrize.cached() if has_room else nullcontext():
        return [Answer(*task.answer(model, each, ANSWERS_S / len(prompts))) for each in prompts]


def _end_of(text: str) -> str:
    return text if len(text) <= PROMPT_CHARS_MAX else f"... {text[-PROMPT_CHARS_MAX:]}"


if __name__ == "__main__":
    serve(SCORE, _score_here)
