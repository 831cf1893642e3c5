"""Measures the held-out loss of a model in a child process."""

import asyncio
import json
import math
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, NamedTuple

from p2pdiloco.errors import UserError
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.limits.estimates import require_resources_to_score
from p2pdiloco_daemon.storage.replica import Vector
from p2pdiloco_daemon.storage.scratch import pieces
from p2pdiloco_daemon.system.processes.one_shot import output_of

SCORE_TIMEOUT_S = 3600.0
"""Enough for billions of parameters on one busy core."""


class Measured(NamedTuple):
    loss: float
    """In nats per token."""
    accuracy: float | None = None


def why_unscored(spec: RunSpec) -> str | None:
    """Returns why no first peer can score this run's model, if that is so."""
    if spec.model.module:
        return "only the members' scripts can run the model"
    if spec.rl:
        return "an rl run has no held-out loss; the members' pages show the reward"
    if spec.data.source == "own":
        return "the members keep their data to themselves; their pages show their held-out loss"
    return None


async def held_out_score(
    spec: RunSpec, directory: Path, anchors: Sequence[Vector], is_final: bool
) -> Measured:
    """Raises UserError or OSError with the reason for a failure. Only the final model is scored at
    normal priority."""
    await asyncio.to_thread(require_resources_to_score, spec)
    weights = await asyncio.to_thread(_unnamed_file, directory, anchors)
    try:
        async with asyncio.timeout(SCORE_TIMEOUT_S):
            module = "p2pdiloco_daemon.first_peer.score_process"
            priority = "normal" if is_final else "low"
            output = await output_of(module, str(directory), priority, given=weights)
    except TimeoutError:
        raise UserError(f"it took more than {SCORE_TIMEOUT_S:.0f} s") from None
    except ChildProcessError as error:
        raise UserError(str(error).splitlines()[-1]) from error
    finally:
        await asyncio.to_thread(weights.close)
    if (numbers := json.loads(output.splitlines()[-1])) is None:
        raise UserError("the run's task has no held-out score")
    measured = Measured(*numbers)
    if not math.isfinite(measured.loss):
        raise UserError(f"its loss is {measured.loss}")
    return measured


def _unnamed_file(directory: Path, anchors: Sequence[Vector]) -> IO[bytes]:
    file = TemporaryFile(dir=directory)  # noqa: SIM115  # the caller closes it
    try:
        file.writelines(piece.data for anchor in anchors for piece in pieces(anchor))
        file.flush()
    except OSError:
        file.close()
        raise
    return file
