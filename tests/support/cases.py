"""Cases of a parametrized test that only `make test-all` runs."""

from collections.abc import Iterable

import pytest


def exhaustive(*values: object) -> object:
    return pytest.param(*values, marks=pytest.mark.exhaustive)


def exhaustive_but(names: Iterable[str], *kept: str) -> list[object]:
    names = list(names)
    assert set(kept) <= set(names)
    return [name if name in kept else exhaustive(name) for name in names]
