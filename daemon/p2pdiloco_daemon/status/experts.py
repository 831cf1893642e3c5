"""Status section for the load balance of a mixture of experts."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Self

from p2pdiloco_daemon.status.figures import Figure, Metric


@dataclass(frozen=True, slots=True, kw_only=True)
class ExpertLayer:
    name: str
    shares: Sequence[float]
    """Each expert's share of the router's choices, to three digits. Only an idle one has 0."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Experts:
    """The routing in this learner's recent steps."""

    imbalance: Annotated[
        float,
        Metric("expert_imbalance_ratio", "Busiest expert's load over an even load; 1 at best."),
        Figure("Busiest expert", "times", "experts", "an even load"),
    ]
    num_idle: Annotated[
        int,
        Metric("experts_idle", "Experts that got no token in the recent steps."),
        Figure("Idle experts", "count", "experts", "of {num_experts:count}", warn_above=0),
    ]
    num_experts: Annotated[int, Metric("experts", "Experts in all listed layers.")]
    steps: Annotated[int, Figure("Steps counted", "count", "experts", "up to step {step:count}")]
    step: int
    layers: Sequence[ExpertLayer]
    num_layers: int
    """Includes those that are not listed, in a model with very many experts."""

    @classmethod
    def of(
        cls, counts: Mapping[str, Sequence[int]], num_layers: int, step: int, steps: int
    ) -> Self:
        """Builds the section. It needs at least one layer, and a token in each."""
        rows = counts.values()
        return cls(
            imbalance=max(max(row) * len(row) / sum(row) for row in rows),
            num_idle=sum(row.count(0) for row in rows),
            num_experts=sum(map(len, rows)),
            steps=steps,
            step=step,
            layers=[ExpertLayer(name=name, shares=_shares(row)) for name, row in counts.items()],
            num_layers=num_layers,
        )


def _shares(counts: Sequence[int]) -> list[float]:
    total = sum(counts)
    return [float(f"{count / total:.3g}") for count in counts]
