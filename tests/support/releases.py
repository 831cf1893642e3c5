"""Specs of which `.ci/run` runs a new run's, and `make test-all` also each release's."""

import pytest

from benchmarks.harness.small_run import SPEC, SPECS

EARLIER = [
    pytest.param(spec, id=name, marks=pytest.mark.exhaustive)
    for name, spec in SPECS.items()
    if spec != SPEC
]
ALL = [pytest.param(SPEC, id="new"), *EARLIER]
