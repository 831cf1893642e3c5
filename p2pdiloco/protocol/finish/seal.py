"""Decides whose seal a node obeys at the end of a run.

The bootstrap peer seals its model once that is final. A member that returns later adopts the sealed
model, however much it has trained alone. Only a heavier model that is confirmed breaks the seal,
because the bootstrap peer may have missed the real end of the run.

The seal also tells a member that the run is over. One that is still loading could not find that out
by itself, since it needs a learner to check unwitnessed work. It remembers the seal, so that it
does not train the run again once the others have left.
"""

from collections.abc import Sequence

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.wire import Head, Heartbeat


def rank_of(heads: Sequence[Head]) -> tuple[int, int, int, int, list[str]]:
    """Returns the sort key of a whole model: its lineages' weight, or in gossip its rounds."""
    epoch = sum(h.epoch for h in heads)
    witnessed = sum(h.tokens_witnessed for h in heads)
    tokens = sum(h.tokens_total for h in heads)
    versions = sum(h.version for h in heads)
    return epoch, witnessed, tokens, versions, [h.digest for h in heads]


def lacks_model(node: CoreState) -> bool:
    """Returns whether the run is known to have ended with a better model than ours."""
    seal = node.seal_in_force
    return seal is not None and rank_of(node.heads) < rank_of(seal.heads)


def sealer_after(node: CoreState, sender: PeerId, heartbeat: Heartbeat) -> PeerId | None:
    """Returns the peer whose seal holds after this heartbeat."""
    sealer = node.end.sealed_by
    if not all(node.obeys(p, head) for p, head in enumerate(heartbeat.heads)):
        return None if sealer == sender else sealer
    ours = rank_of(node.heads)
    theirs = rank_of(heartbeat.heads)
    if sender == node.config.bootstrap_peer:
        is_ours_better = node.is_confirmed and ours > theirs
        return sender if heartbeat.is_sealed and not is_ours_better else None
    is_theirs_better = heartbeat.is_confirmed and theirs > ours and node.cooled_down(sender)
    return None if sealer == node.me and is_theirs_better else sealer


def has_lapsed(node: CoreState) -> bool:
    """Returns whether the sealing peer has fallen silent, or our own sealed model is incomplete."""
    sealer = node.end.sealed_by
    if sealer == node.me:
        return not node.has_whole_model
    return sealer is not None and not node.is_alive(sealer)
