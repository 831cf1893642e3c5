"""The groups of `benchmarks.convergence.own_data`, whose members each keep their own data."""

from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

EPOCHS = 3
EXAMPLE_S = 0.145
OVERHEAD_S = 0.45
"""The times of an example and of an update at speed 1: those of SmolLM2-135M on one core."""
USUAL_BATCH_SIZE = 4
UPLINK_MBIT_S = 20
TUNED_RATE = 6e-3
"""The pooled model learns better at this rate than at 2e-3, the default, or at 1.6e-2."""

Topic = Literal["intents", "mixed", "sums", "verses"]


class File(NamedTuple):
    """A member's data, which is the first rows of one of a topic's `num_parts` parts.

    A part of "intents" has some of twenty intents, and a part of "mixed" has some rows of each.
    """

    topic: Topic
    num_rows: int
    part: int = 0
    num_parts: int = 1


class Absence(NamedTuple):
    """When a member is away, in units of the time that the summed throughput needs for the run."""

    member: int
    start: float
    end: float | None = None

    def covers(self, time: float) -> bool:
        return self.start <= time and (self.end is None or time < self.end)


@dataclass(frozen=True, slots=True)
class Cell:
    """A group, with a file and a speed for each member."""

    files: tuple[File, ...]
    speeds: tuple[float, ...] = (1, 1, 1, 1)
    absences: tuple[Absence, ...] = ()
    num_values: int = 2_440_000
    """The size of the adapter that the links carry."""
    learning_rate: float | None = None
    """The rate of the members and of the pooled model, if it is not the default."""

    def settings(self, seed: int) -> dict[str, float]:
        rate = {"inner.learning_rate": self.learning_rate} if self.learning_rate else {}
        return {"seed": seed, **rate}

    def ideal_s(self, num_examples: int) -> float:
        """Returns the time that the summed throughput needs, for so many examples in all files."""
        example_s = EXAMPLE_S + OVERHEAD_S / USUAL_BATCH_SIZE
        return EPOCHS * num_examples * example_s / sum(self.speeds)

    def present_at(self, time: float) -> set[int]:
        away = {each.member for each in self.absences if each.covers(time)}
        return set(range(len(self.files))) - away


def _split(topic: Topic, *rows: int) -> tuple[File, ...]:
    return tuple(File(topic, count, part, len(rows)) for part, count in enumerate(rows))


_DISJOINT = _split("intents", 300, 300, 300, 300)
_ALIKE = _split("mixed", 300, 300, 300, 300)
_UNEQUAL = (1, 0.25, 0.25, 0.1)

CELLS = {
    "equal": Cell(_DISJOINT),
    "uneven": Cell(_split("intents", 60, 270, 270, 600), _UNEQUAL),
    "alike": Cell(_ALIKE),
    "alike-unequal": Cell(_ALIKE, _UNEQUAL),
    "late": Cell(_DISJOINT, absences=(Absence(3, 0, 0.5),)),
    "leaves": Cell(_DISJOINT, absences=(Absence(3, 0.5),)),
    "returns": Cell(_DISJOINT, absences=(Absence(3, 0.5, 1.2),)),
    "night": Cell(_DISJOINT, absences=tuple(Absence(member, 0.5, 1.5) for member in (1, 2, 3))),
    "topics": Cell((*_DISJOINT[:2], File("sums", 300), File("verses", 300))),
    "pair": Cell(_DISJOINT[:2], (1, 1 / 3)),
    "large-and-fast": Cell(_split("intents", 600, 270, 270, 60), _UNEQUAL),
    "six": Cell(_split("intents", 150, 300, 100, 250, 200, 200), (1, 1, 0.6, 0.4, 0.3, 0.2)),
    "large-adapter": Cell(_DISJOINT, (1, 0.6, 0.4, 0.25), num_values=20_000_000),
    "sixteen": Cell(_split("intents", *[75] * 16), (1,) * 16),
}
CELLS |= {f"{name}-tuned": replace(cell, learning_rate=TUNED_RATE) for name, cell in CELLS.items()}
