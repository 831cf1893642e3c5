"""Seeds of which CI runs the first few, and `make test-all` every one."""

import pytest


def seeds(total: int, quick: int) -> list[object]:
    further = (pytest.param(seed, marks=pytest.mark.exhaustive) for seed in range(quick, total))
    return [*range(quick), *further]
