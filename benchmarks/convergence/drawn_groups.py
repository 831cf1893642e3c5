"""Random groups of volunteers, as cells of `benchmarks.worth`.

A group has 3 to 16 members. Their speeds are log-uniform between a tenth of the fastest and the
fastest, and their uplinks are drawn independently of the speeds. The run is that of `qlora-4`.
"""

import math
import re
from collections.abc import Iterable
from dataclasses import replace
from random import Random

from benchmarks.convergence.adapter_cells import ADAPTER_CELLS
from benchmarks.harness.convergence.adapter_cell import AdapterCell

MEMBERS_MIN = 3
MEMBERS_MAX = 16
SPEED_MIN = 0.1
UPLINKS_MBIT_S = (5, 10, 20, 40)
REPORTED_GROUPS = {1: 4, 2: 3, 3: 3}
"""The number of groups that is reported for each seed. Those of seed 0 are for tuning. The
forecast was fitted to those of seeds 1 to 3, so later seeds judge it."""


def drawn_group(seed: int, index: int) -> AdapterCell:
    """Returns one group of this seed, with its fastest member first."""
    rng = Random(f"group {seed}/{index}")
    num_members = rng.randint(MEMBERS_MIN, MEMBERS_MAX)
    others = [round(math.pow(SPEED_MIN, rng.random()), 2) for _ in range(num_members - 1)]
    speeds = (1.0, *sorted(others, reverse=True))
    uplinks = tuple(rng.choice(UPLINKS_MBIT_S) for _ in speeds)
    return replace(ADAPTER_CELLS["qlora-4"], speeds=speeds, uplinks_mbit_s=uplinks)


def faster_half(group: AdapterCell) -> AdapterCell:
    """Returns the group without its slower members. An odd number is rounded up."""
    size = math.ceil(len(group.speeds) / 2)
    return replace(group, speeds=group.speeds[:size], uplinks_mbit_s=group.uplinks_mbit_s[:size])


def stored_groups(names: Iterable[str]) -> list[tuple[int, int]]:
    """Returns the seed and index of each group whose faster half is among the stored names."""
    matches = (re.match(r"drawn-(\d+)-(\d+)-half", name) for name in names)
    return sorted({(int(match[1]), int(match[2])) for match in matches if match})


def drawn_cells(seed: int, index: int) -> dict[str, AdapterCell]:
    """Returns a group and then its faster half, by the names under which they are stored."""
    group = drawn_group(seed, index)
    name = f"drawn-{seed}-{index}"
    return {name: group, f"{name}-half": faster_half(group)}
