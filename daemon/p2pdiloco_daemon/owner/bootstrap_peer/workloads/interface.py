"""The bootstrap peer's workload: what it does besides following the merges."""

from collections.abc import Coroutine, Mapping
from typing import Protocol

from p2pdiloco_daemon.training.reporting.workload_report import WorkloadReport


class Curves(Protocol):
    """Writes the run's curves for TensorBoard. Its methods block."""

    def add(self, tokens: int, scalars: Mapping[str, float]) -> None: ...
    def add_text(self, tokens: int, tag: str, text: str) -> None: ...


class BootstrapWorkload(WorkloadReport):
    """The bootstrap peer's part in a kind of run."""

    evaluates_loss = True
    """Whether an evaluation computes a held-out loss. Only then can it judge unwitnessed merges."""

    def background_tasks(self) -> dict[str, Coroutine[None, None, None]]:
        """Returns, by name, the work that runs until the bootstrap peer leaves."""
        return {}
