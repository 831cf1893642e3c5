"""A checkpoint: the states of all fragments, with the merge records that vouch for them."""

from collections.abc import Sequence
from typing import NamedTuple

from p2pdiloco.optim.fragment_state import FragmentState
from p2pdiloco.optim.replica import Replica
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.views import FragmentView


class FragmentCheckpoint(NamedTuple):
    """A fragment's state, and the newest records that lead to it."""

    state: FragmentState
    records: tuple[Record, ...]


Checkpoint = Sequence[FragmentCheckpoint]


def checkpoint_of(replica: Replica, fragments: Sequence[FragmentView]) -> Checkpoint | None:
    """Returns the current model, or None while a state is missing or is ahead of its chain."""
    checkpoint = []
    for fragment in fragments:
        state = replica.state(fragment.index)
        chain = fragment.chain
        if not (state and chain):
            return None
        digest = chain.head.state_digest if chain.head else chain.digest
        if state.digest != digest:
            return None
        checkpoint.append(FragmentCheckpoint(state, tuple(chain.records)))
    return checkpoint
