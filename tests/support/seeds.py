"""Seeds of which `make test` runs a sample, and `make test-all` every one."""

import pytest


def seeds(total: int, quick: int) -> list[object]:
    """Further seeds are drawn only for a test that is quick enough for `make test`."""
    marks = [pytest.mark.exhaustive, *([pytest.mark.further_seed] if quick else [])]
    return [*range(quick), *(pytest.param(seed, marks=marks) for seed in range(quick, total))]
