"""Seeds of which `.ci/run` runs the first few, and `make test-all` every one."""

import pytest


def seeds(total: int, quick: int) -> list[object]:
    """Only a test that is quick enough for `.ci/run` offers its further seeds to a slice."""
    marks = [pytest.mark.exhaustive, *([pytest.mark.further_seed] if quick else [])]
    return [*range(quick), *(pytest.param(seed, marks=marks) for seed in range(quick, total))]
