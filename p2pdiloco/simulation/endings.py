"""Checks what each node says and does at the end of a run, against what really happened.

A node is *drained* once it has nothing left to merge or fetch. The bootstrap peer then *seals* its
model as the final one. A finished node's *claim* is the model that it calls final.
"""

from collections import defaultdict
from collections.abc import Callable

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.simulation.machine import Machine

Model = tuple[str, ...]
"""The digests of a model's heads."""


class Endings:
    """Follows the end of a run through every event.

    `hold` takes a node's name and the description of a violation, and raises unless that is empty.
    """

    def __init__(self, hold: Callable[[PeerId, str], None]) -> None:
        self._hold = hold
        self._ending_lives: set[tuple[PeerId, int]] = set()
        """The nodes that are ending, each with the `life` that identifies its process."""
        self._num_orders: dict[PeerId, int] = {}
        """How many orders each node knew when it was last ending."""
        self._holders: defaultdict[Model, set[PeerId]] = defaultdict(set)
        """The nodes that were ready to end with each model."""
        self._claims: dict[PeerId, Model | None] = {}
        """The model that each finished node calls final; None if it says that it cannot tell."""
        self._sealed: Model | None = None
        self._shown_seals: dict[PeerId, Model | None] = {}
        """The sealed model that each node knew of when it finished."""

    def after_event(self, machine: Machine) -> None:
        """Records the model that the node ends with, and checks a node that resumes training."""
        assert machine.node
        state = machine.node.state
        life = (machine.name, machine.life)
        if not state.is_ending:
            if life in self._ending_lives:
                self._ending_lives.remove(life)
                self._check_resumption(state)
            return
        self._ending_lives.add(life)
        self._num_orders[state.me] = _num_orders(state)
        if not state.end.is_drained:
            return
        model = tuple(head.digest for head in state.heads)
        self._holders[model].add(state.me)
        if state.end.sealed_by == state.me:
            self._sealed = model
        if machine.node.ending.is_finished:
            self._claims[state.me] = model if machine.node.ending.is_final else None
            self._shown_seals[state.me] = self._sealed if state.end.sealed_by else None

    def _check_resumption(self, state: CoreState) -> None:
        """Checks that a node resumes training only for an order or a whole new lineage.

        A node that replays a lineage from an older snapshot has too few tokens for a while. That
        must not make it resume.
        """
        self._claims.pop(state.me, None)
        if _num_orders(state) != self._num_orders[state.me] or not state.end_tokens:
            return
        tokens_to_come = (
            register.catch_up.lineage[-1].tokens_total
            if register.catch_up and register.catch_up.lineage and register.catch_up.action.snapshot
            else head.tokens_total
            for register, head in zip(state.registers, state.heads, strict=True)
        )
        has_just_begun = state.change is not None  # The same event may begin the next change.
        reaches_end = state.config.initial_tokens + min(tokens_to_come) >= state.end_tokens
        if reaches_end and not has_just_begun:
            self._hold(state.me, "it takes its own replay for an extension of the run")

    def check_claims(self) -> None:
        """Checks that every node has ended with the sealed model, or says that it cannot tell.

        A group that has ended together and never heard of the seal is exempt. For its members, the
        situation looks like a run whose owner is offline.
        """
        for name, model in self._claims.items():
            if model is None or model == self._sealed:
                continue
            if self._holders[model] == {name}:
                self._hold(name, "it calls a model final that no other node has ended with")
            if self._shown_seals[name] not in (None, model):
                self._hold(name, "it calls a model final although it knows that another is sealed")


def _num_orders(state: CoreState) -> int:
    return len(state.orders.orders)
