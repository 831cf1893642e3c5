"""Nodes that count every row of a worker, however its passes were timed.

A worker times them once, by the clock, so beside other tests it may find few of its rows useful.
`tests/library/tasks/rl/dispatch/test_step_size.py` tests the limits that are lifted here.
"""

import math
from contextlib import AbstractContextManager
from unittest.mock import patch

from benchmarks.harness.launchers import Forked
from p2pdiloco.tasks.rl.dispatch import step_size

LAUNCHER = Forked(within=f"{__name__}:counting_every_row")


def counting_every_row() -> AbstractContextManager[object]:
    return patch.multiple(step_size, BATCH_SLOWDOWN_MAX=math.inf, SLOWNESS_MAX=math.inf)
