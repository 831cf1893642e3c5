"""Forecasts the time from the owner's command until the model is saved and evaluated.

The members are taken to be as fast as the owner's machine, ready when it is, and otherwise idle.
The forecast leaves out pauses, waiting for slow links, and a conversion or upload of the export.

It counts only the first of `--devices`, and no gain from `--compile`.
"""

from dataclasses import dataclass

from p2pdiloco.planning.evaluation import UNKNOWN_SIZE, HeldOutSize, forecast_evaluations

CONNECTING_S = 5.0
"""The time in which the bootstrap peer and the node start their networks and meet, in any run."""
CLOSING_S = 3.0
"""The time in which the nodes confirm the final model, and `train` completes its card and exits."""
IDLE_CORES = 0.07
"""The share of a core that a node and a bootstrap peer take between merges, in any run."""
EXPORT_LOADS = 2
"""An export reads the weights and writes them, and each takes about as long as loading them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Work:
    """The parts of a run, each with the time that it takes by itself on the owner's machine."""

    elapsed_s: float
    """The time since the command."""
    load_s: float
    """Loading the model."""
    warm_up_s: float
    """The passes with which a learner tests and times the model before it trains."""
    steps_s: float
    """One member's part of the run's steps."""
    period_s: float
    """The steps between two merges of a fragment."""
    merge_s: float
    """The arithmetic of merging every fragment once."""
    answers_s: float = 0.0
    """The base's sample answers, and its loss on the general chats."""
    trained_answers_s: float = 0.0
    """The same for a trained model, which has the time to finish its answers."""
    standard_sample_s: float = 0.0
    """An evaluation on the standard sample, or 0 if the run carries no held-out data."""
    held_out: HeldOutSize = UNKNOWN_SIZE
    num_members: int = 1
    num_exports: int = 1
    waits_for_members: bool = False
    """Whether the owner's learner waits for the start, and so evaluates the base first."""
    shares_cores: bool = False
    """Whether the learner computes on all cores, so that the rest of the node holds it up."""


@dataclass(frozen=True, slots=True)
class Duration:
    """The forecast for a group of `num_members`, by phase."""

    num_members: int
    before_s: float
    """From the command to the first step."""
    training_s: float
    """From the first step to the last. A node's time left is what remains of this phase."""
    after_s: float
    """From the last step until the model is saved and evaluated."""

    @property
    def total_s(self) -> float:
        return self.before_s + self.training_s + self.after_s


def forecast_duration(work: Work) -> Duration:
    """Adds up the parts of a run, as they follow one another or compete for the machine."""
    slowdown = 1 / (1 - IDLE_CORES) if work.shares_cores else 1.0
    # The learners stop only once the last tokens are merged, on average half a period later.
    steps_s = work.steps_s + min(work.period_s, work.steps_s) / 2
    merges_s = work.merge_s * steps_s / work.period_s if work.shares_cores else 0.0
    training_s = slowdown * (steps_s + merges_s)
    evaluations = forecast_evaluations(
        training_s, slowdown * work.standard_sample_s, work.held_out, work.waits_for_members
    )
    # Only the owner's learner pauses for the curve, and the others take over some of its steps.
    training_s += evaluations.during_s / work.num_members

    before_s = work.elapsed_s + CONNECTING_S + slowdown * (work.load_s + work.warm_up_s)
    answers_s = slowdown * (work.answers_s + work.trained_answers_s)
    after_s = work.merge_s + evaluations.after_s + answers_s + CLOSING_S + export_s(work)
    return Duration(work.num_members, before_s, training_s, after_s)


def export_s(work: Work) -> float:
    return work.num_exports * EXPORT_LOADS * work.load_s
