"""Makes a node faulty, by replacing methods of its shell. It follows the protocol otherwise.

    python -m benchmarks.harness.faulty_member FAULT PYTHON -P -m p2pdiloco_daemon.cli.main join ...

As a program it takes the place of the command that follows.
"""

import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any
from unittest import mock

import numpy as np

from p2pdiloco.compress.codec import encode
from p2pdiloco.compress.sparse import DENSITY_MAX
from p2pdiloco.optim.merge import Vector, norm
from p2pdiloco.optim.replica import Replica
from p2pdiloco.optim.robust_merge import RobustMerge
from p2pdiloco.protocol import events
from p2pdiloco.protocol.ids import RoundId
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.storage.node_storage import Prepared
from p2pdiloco_daemon.training.shell.node_shell import NodeShell


@dataclass(frozen=True, slots=True)
class Fault:
    scale: float = 1.0
    counts: int = 1
    """The factor of the steps and tokens that it claims."""
    is_noise: bool = False
    """Its values are shuffled and get random signs, so their norm and density stay as they are."""
    lies_from: int | None = None
    """From this version on, it flips the sign of every merge that it makes."""

    def inject(self, shell: NodeShell) -> None:
        if self.lies_from is None:
            _distort_contributions(shell, self)
        else:
            _falsify_merges(shell.storage.replica, self.lies_from)


FAULTS = {
    "noise": Fault(is_noise=True),
    "sign flipped": Fault(scale=-1),
    "scaled by 10": Fault(scale=10),
    "counts inflated": Fault(counts=10),
    "false merge": Fault(lies_from=1),
}


def _distort_contributions(shell: NodeShell, fault: Fault) -> None:
    storage, post, honest = shell.storage, shell.post, shell.storage.contribution
    rng = np.random.default_rng(list(shell.node.state.me.encode()))

    @lru_cache(maxsize=4 * len(storage.replica.fragments))
    def distorted(own: Prepared) -> Prepared:
        def change(values: Vector) -> Vector:
            if fault.is_noise:
                values = rng.permutation(values) * rng.choice([-1, 1], values.size)
            return (values * fault.scale).astype(np.float32)

        payload = _changed(storage.replica, own.round.fragment, own.payload, change)
        return Prepared(own.round, payload, own.steps * fault.counts, own.tokens * fault.counts)

    def contribution(round_id: RoundId) -> Prepared | None:
        own = honest(round_id)
        return distorted(own) if own else None

    def report(event: events.Event) -> None:
        if isinstance(event, events.ContributionPrepared) and (own := contribution(event.round)):
            event = replace(event, steps=own.steps, tokens=own.tokens, num_bytes=len(own.payload))
        post(event)

    vars(storage)["contribution"], vars(shell)["post"] = contribution, report


def _falsify_merges(replica: Replica, first_version: int) -> None:
    merge, merge_robustly = replica.merge, replica.merge_robustly

    def flipped(p: int, payload: bytes) -> bytes:
        base = replica.state(p)
        lies = base and base.version + 1 >= first_version
        return _changed(replica, p, payload, np.negative) if lies else payload

    def false_robust_merge(p: int, *args: Any) -> RobustMerge:
        right = merge_robustly(p, *args)
        payload = flipped(p, right.payload)
        length = norm(replica.open(p, payload)[:])
        return replace(right, payload=payload, norm=length)

    vars(replica)["merge"] = lambda p, *args: flipped(p, merge(p, *args))
    vars(replica)["merge_robustly"] = false_robust_merge


def _changed(replica: Replica, p: int, payload: bytes, change: Callable[[Vector], Vector]) -> bytes:
    """A sparse payload is cut already, so the highest density keeps its values and adds none."""
    delta = replica.open(p, payload)
    return encode(change(delta[:]), delta.wire, DENSITY_MAX)


if __name__ == "__main__":
    _make = NodeShell.__init__

    def _make_faulty(shell: NodeShell, *args: Any, **kwargs: Any) -> None:
        _make(shell, *args, **kwargs)
        FAULTS[sys.argv[1]].inject(shell)

    with mock.patch.object(NodeShell, "__init__", _make_faulty):
        sys.exit(main(sys.argv[6:]))
