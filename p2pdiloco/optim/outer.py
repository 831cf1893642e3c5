"""The outer step: SGD with Nesterov momentum on a merged outer gradient.

DiLoCo (arXiv 2311.08105) and Decoupled DiLoCo (arXiv 2604.21428); the latter prints neither the
update nor its settings, so this is the usual form, which torch.optim.SGD(nesterov=True) computes as
well:

    momentum <- mu * momentum + delta
    anchor   <- anchor - lr * (delta + mu * momentum)

Every replica applies the same merged gradient by this function, and anchors and momentum stay equal
to the last bit on all machines. Therefore: float32 only, and one numpy ufunc per operation, each an
IEEE operation on single elements. No sums over elements, and no expression that a compiler could
contract to a fused multiply-add.

Where a run's periods vary, `OuterStep.after` rescales the step for the short ones.
"""

from dataclasses import dataclass
from math import sqrt

import numpy as np

from p2pdiloco.optim.merge import Vector

PARTS = 8
"""Periods are rounded to eighths of H, because an eighth root is three square roots. IEEE defines
those to the last bit, unlike powers."""

_BLOCK_VALUES = 1 << 15
"""The step works on this many values at a time, so that its five vectors stay in the cache."""


@dataclass(frozen=True, slots=True)
class OuterStep:
    """The factors of an outer step. Plain Nesterov has lookahead = mu and weight = 1.

    momentum <- mu * momentum + weight * delta
    anchor   <- anchor - lr * (delta + lookahead * momentum)
    """

    learning_rate: float
    momentum: float
    lookahead: float
    weight: float = 1.0

    @classmethod
    def usual(cls, learning_rate: float, momentum: float) -> OuterStep:
        """Returns the step after a full period of H inner steps."""
        return cls(learning_rate, momentum, lookahead=momentum)

    @classmethod
    def after(
        cls, learning_rate: float, momentum: float, period_steps: int, inner_steps: int
    ) -> OuterStep:
        """Returns the step after h = `period_steps` inner steps, given settings that are tuned for
        H = `inner_steps`. Periods longer than H make the usual step.

        An outer gradient of h steps moves the anchor by lr / (1 - mu) times itself in the long run,
        and its remaining effect decays by mu every H inner steps. To keep both for any period:

            mu_h = mu^(h/H)
            lr_h = lr * (1 - mu_h) / (1 - mu)
            weight = (mu_h / mu)^2,  lookahead = mu^2 / mu_h

        The last two keep the sum exact where periods alternate: what a gradient still has to move
        is then lr / (1 - mu) * mu^2 * momentum at all times, of which every merge delivers the part
        1 - mu_h. (AutoLoCo, arXiv 2609.36662, says that momentum and learning rate must follow H;
        the formulas are ours.)

        Long periods keep the usual step: these formulas would enlarge it, although an outer
        gradient does not grow as its period does.
        """
        # This is h / H in eighths, rounded to the nearest in integer arithmetic.
        parts = max(1, (2 * PARTS * period_steps + inner_steps) // (2 * inner_steps))
        if parts >= PARTS or momentum == 0.0:
            return cls.usual(learning_rate, momentum)
        root = sqrt(sqrt(sqrt(momentum)))
        decay = 1.0  # This becomes mu_h.
        for _ in range(parts):
            decay *= root
        ratio = decay / momentum
        return cls(
            learning_rate * (1.0 - decay) / (1.0 - momentum),
            decay,
            lookahead=momentum / ratio,
            weight=ratio * ratio,
        )


def nesterov_step(
    anchor: Vector, momentum: Vector, delta: Vector, learning_rate: float, momentum_factor: float
) -> tuple[Vector, Vector]:
    """Applies `outer_step` with the factors of plain Nesterov momentum."""
    return outer_step(anchor, momentum, delta, OuterStep.usual(learning_rate, momentum_factor))


def outer_step(
    anchor: Vector, momentum: Vector, delta: Vector, step: OuterStep
) -> tuple[Vector, Vector]:
    """Returns the new anchor and momentum, as float32[n] each, without modifying the arguments.

    `delta` is the outer gradient: the old anchor minus the learners' value. A positive learning
    rate therefore moves the anchor towards the learners.
    """
    stepped = np.empty_like(anchor), np.empty_like(momentum)
    write_outer_step(anchor, momentum, delta, step, stepped)
    return stepped


def write_outer_step(
    anchor: Vector, momentum: Vector, delta: Vector, step: OuterStep, out: tuple[Vector, Vector]
) -> None:
    """Writes the result of `outer_step` into `out`, which must not overlap the other vectors."""
    assert anchor.dtype == momentum.dtype == delta.dtype == np.float32
    for start in range(0, len(anchor), _BLOCK_VALUES):
        block = slice(start, start + _BLOCK_VALUES)
        _step_block(step, *(vector[block] for vector in (anchor, momentum, delta, *out)))


def _step_block(
    step: OuterStep,
    anchor: Vector,
    momentum: Vector,
    delta: Vector,
    new_anchor: Vector,
    new_momentum: Vector,
) -> None:
    np.multiply(momentum, np.float32(step.momentum), out=new_momentum)
    fresh = delta if step.weight == 1.0 else np.multiply(delta, np.float32(step.weight))
    np.add(new_momentum, fresh, out=new_momentum)
    np.multiply(new_momentum, np.float32(step.lookahead), out=new_anchor)
    np.add(delta, new_anchor, out=new_anchor)
    np.multiply(new_anchor, np.float32(step.learning_rate), out=new_anchor)
    np.subtract(anchor, new_anchor, out=new_anchor)
