"""Writes the tables of `benchmarks.links.scarce`."""

import math
from collections.abc import Iterator, Mapping

from benchmarks.harness.reporting import table
from benchmarks.worth import worth_of
from p2pdiloco_daemon.status.view import JsonObject

OPPONENTS = ("torchft", "hivemind")
OURS, WHOLE = "p2pdiloco", "p2pdiloco-whole"
LOSS_PER_DOUBLING = 0.06
"""About what data parallel on four machines gains from twice the tokens."""

Arms = Mapping[str, JsonObject]

INTRODUCTION = """\
# Real processes on scarce links

Made by `python -m benchmarks.links.scarce CELL`, whose docstring has the method. Four peers train a
Llama of 0.12 M parameters at 2,048 tokens/s each. A cell is named after the bits of uplink for each
token. Each arm is one run. torchft sends float32, since its 8-bit all-reduce needs a GPU.
`p2pdiloco-whole` has the tokens of the others, and `p2pdiloco` about half of them.

| Figure | Meaning |
| --- | --- |
| loss | Held-out nats per byte of the bootstrap peer's final model. |
| time share | The time until it held that model, over the 300 s that the cell's tokens take. |
| worth | In machines, as in `benchmarks.worth`, if its ladder is stored. Less time earns nothing. |
| uplink used | What the interfaces sent, with headers. |
| pace kept | The time that the steps should take, over the time that they took, without syncs. |
| CPU | The use of all cores, by any program. Near 100 %, steps and syncs wait for a core. |"""

_FIGURES = {
    "loss": ("loss", ".3f"),
    "seconds": ("time, s", ".0f"),
    "time_share": ("time share", ".2f"),
    "worth": ("worth", ".1f"),
    "tokens": ("tokens of each", ","),
    "link_share": ("uplink used", ".0%"),
    "pace_kept": ("pace kept", ".1%"),
    "cpu_share": ("CPU", ".0%"),
    "seed": ("seed", ""),
    "commit": ("commit", ""),
}


def better_opponent(arms: Arms) -> JsonObject | None:
    """The one with the lower loss after a charge for its time; None until both are measured."""
    if not arms.keys() >= set(OPPONENTS):
        return None
    return min(
        (arms[name] for name in OPPONENTS),
        key=lambda arm: arm["loss"] + LOSS_PER_DOUBLING * math.log2(arm["seconds"]),
    )


def report(cells: Mapping[str, Arms], ladder: Mapping[int, float]) -> str:
    parts = (part for name, arms in cells.items() for part in _section(name, arms, ladder))
    return "\n\n".join([INTRODUCTION, *parts])


def _section(cell: str, arms: Arms, ladder: Mapping[int, float]) -> Iterator[str]:
    rows = []
    for name, arm in arms.items():
        known = arm | ({"worth": worth_of(arm, ladder)} if len(ladder) > 1 else {})
        cells = (format(known[k], how) if k in known else "-" for k, (_, how) in _FIGURES.items())
        rows.append((name, *cells))
    yield f"## {cell}"
    yield table(("arm", *(label for label, _ in _FIGURES.values())), rows)
    for name, arm in arms.items():
        outer = [f"{key}={value}" for key, value in arm.get("outer", {}).items()]
        if settings := [*outer, *arm["settings"]]:
            yield f"Settings of {name}: {', '.join(f'`{each}`' for each in settings)}."
