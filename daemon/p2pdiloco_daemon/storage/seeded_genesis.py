"""Derives version 0 of an adapter's fragments from the seed, so that no peer has to send it."""

import logging

from p2pdiloco.optim.fragment_state import FragmentState
from p2pdiloco.optim.fragments import Fragment
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.seeded_adapter import seeded_anchor
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.storage.genesis_states import genesis_state

logger = logging.getLogger(__name__)


def seeded_state(spec: RunSpec, fragment: Fragment) -> FragmentState | None:
    """Returns version 0 of the fragment, or None unless it follows from the seed. This blocks."""
    anchor = seeded_anchor(spec, fragment)
    return None if anchor is None else _if_signed(spec, fragment, anchor)


class SeededGenesis:
    """Derives initial states, and checks them against the signed spec. Only the worker uses it.

    The digests alone tell whether a run began with these values. One that continues another run
    did not, and its states are fetched.
    """

    def __init__(self, spec: RunSpec) -> None:
        self._spec = spec
        self._has_differed = False

    def derive(self, fragment: Fragment) -> FragmentState | None:
        """Returns version 0 of the fragment, or None if it must be fetched. This blocks."""
        spec = self._spec
        anchor = None if self._has_differed else seeded_anchor(spec, fragment)
        if anchor is None:
            return None
        state = _if_signed(spec, fragment, anchor)
        if state:
            return state
        self._has_differed = True
        logger.info(
            "The adapter is fetched from peers, because the seed does not give its first weights."
        )
        return None


def _if_signed(spec: RunSpec, fragment: Fragment, anchor: Vector) -> FragmentState | None:
    assert spec.genesis
    state = genesis_state(fragment.index, anchor, spec)
    return state if state.digest == spec.genesis.state_digests[fragment.index] else None
