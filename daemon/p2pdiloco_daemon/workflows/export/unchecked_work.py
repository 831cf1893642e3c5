"""Finds the work in a peer's model that a member did alone, and that no trial has checked.

A trial would compare the model with its state before that work, which is gone by now. The model's
held-out loss is therefore compared with the base's. If either loss is unknown, the model is
exported with a warning.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from p2pdiloco.display import printable
from p2pdiloco.strategies.quorum.model_check import RISE_MAX, relative_rise
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.member.saved_progress import unchecked_work_in
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import describe_best
from p2pdiloco_daemon.owner.bootstrap_peer.files.evaluation_history import read_history
from p2pdiloco_daemon.storage.local_runs import LocalPeer, LocalRun
from p2pdiloco_daemon.storage.node_directory import IDENTITY_FILE
from p2pdiloco_daemon.workflows.export.freshness import saved_progress, signed_spec_of


@dataclass(frozen=True, slots=True)
class SoloWork:
    """The members whose unchecked work is in a model, and what is known of that model's loss."""

    names: Sequence[str]
    has_held_out: bool
    """Whether the run has a held-out loss on data that all members share."""
    losses: tuple[float, float] | None
    """The held-out losses of the base and of the model, on the same examples."""

    @property
    def failure(self) -> str | None:
        """Why the model must not be exported, or None if it may."""
        if self.losses is None or relative_rise(*self.losses) <= RISE_MAX:
            return None
        base, model = self.losses
        return (
            f"{self._words} has failed its check: the held-out loss is {model:.3f} with it, and "
            f"was {base:.3f} before the training"
        )

    @property
    def caveat(self) -> str | None:
        """The line that says that the work is exported unchecked, or None if it is checked."""
        if self.losses:
            return None
        if self.has_held_out:
            cause = "this machine could not evaluate it"
        else:
            cause = "the run has no held-out loss that its members share"
        return f"{self._words} is in the model unchecked, because {cause}"

    @property
    def _words(self) -> str:
        return f"the work that {printable(' and '.join(self.names))} did alone"


def solo_work_in(source: LocalPeer, run: LocalRun, *, is_best: bool) -> SoloWork | None:
    """Returns the unchecked work in the peer's newest or best model, or None if it has none.

    It collects what any of the run's peers on this machine has left unchecked. The work of this
    machine's own nodes is trusted, and so left out.
    """
    best = describe_best(source.directory) if is_best else None
    progress = saved_progress(source, run)
    num_merges = sum(best.versions) if best else progress.num_merges
    kept = (work for peer in run.peers for work in unchecked_work_in(peer.directory))
    names = {work.peer: work.name for work in kept if work.num_merges_before < num_merges}
    for peer in run.peers:
        key = peer.directory / IDENTITY_FILE
        if names and peer.is_node and key.exists():
            names.pop(Identity.load_or_create(key).peer_id, None)
    if not names:
        return None
    history = read_history(source.directory)
    evaluated = best or history.newest
    losses = None
    has_held_out = _has_held_out(source)
    if has_held_out and evaluated and sum(evaluated.versions) == num_merges:
        evaluated = history.fullest_score(evaluated)
        base = history.base_for(evaluated)
        losses = (base.loss, evaluated.loss) if base else None
    return SoloWork(sorted(names.values()), has_held_out, losses)


def _has_held_out(source: LocalPeer) -> bool:
    signed = signed_spec_of(source)
    return bool(signed and signed.spec.traits.has_held_out and signed.spec.shares_data)
