"""Training facts for an export's model card, from this peer's files."""

import math
from collections.abc import Sequence
from pathlib import Path

from p2pdiloco.models.fit import Precision
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.optim.merge import Vector
from p2pdiloco.protocol.names import shown_name
from p2pdiloco.spec.files import HELD_OUT_SHARD
from p2pdiloco.tasks.base import Task
from p2pdiloco_daemon.first_peer.best_model import ScoredModel
from p2pdiloco_daemon.first_peer.members_file import read_members

SCORED_PARAMETERS_MAX = 2 * 10**9
"""A CPU takes minutes to score a larger model."""


def credited_members(directory: Path) -> tuple[str, ...] | None:
    """Returns the members with merged work who joined with --credit. None except at the first
    peer."""
    if (book := read_members(directory)) is None:
        return None
    is_untold = not any(member.tokens_merged for member in book.members)  # as in gossip
    return tuple(
        sorted(
            shown_name(member.peer, member.name)
            for member in book.members
            if member.wants_credit and (member.tokens_merged or is_untold) and not member.accusation
        )
    )


def describe_held_out(
    task: Task, anchors: Sequence[Vector], precision: Precision, scored: ScoredModel | None
) -> str:
    """Scores the model as the first peer does, unless that has `scored` it."""
    spec = task.spec
    assert spec.genesis
    if scored:
        return _describe_score(scored.loss, scored.accuracy)
    if not spec.shares_data:
        return "none, since the run has no held-out data that its members share"
    frozen = spec.footprint.num_frozen_parameters if spec.footprint else 0
    if frozen + spec.genesis.num_parameters > SCORED_PARAMETERS_MAX:
        return "not measured at this size; `export --best` states that of the first peer"
    if spec.manifest and not (task.files.data / HELD_OUT_SHARD).exists():
        return "not measured, since this peer lacks the held-out data"
    model = task.model(precision)
    set_weights(model, spec, anchors)
    if (score := task.score(model)) is None:
        return "none, since the run's task has no score"
    return _describe_score(
        score.nats_per_token, None if math.isnan(score.accuracy) else score.accuracy
    )


def _describe_score(loss: float, accuracy: float | None) -> str:
    if accuracy is None:
        return f"{loss:.4f} nats per token, on a fixed sample"
    return f"{loss:.4f} nats per image and an accuracy of {accuracy:.1%}, on a fixed sample"
