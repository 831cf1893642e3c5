"""Cases of a costly test, of which every commit runs only the most telling."""

from collections.abc import Iterable

import pytest


def exhaustive(*values: object, id: str | None = None) -> object:
    """Returns a case that only `make test-all` runs."""
    return pytest.param(*values, marks=pytest.mark.exhaustive, id=id)


def exhaustive_but(values: Iterable[object], *kept: object) -> list[object]:
    """Returns the values of one parameter, of which all but `kept` are exhaustive."""
    values = list(values)
    assert all(each in values for each in kept)
    return [each if each in kept else exhaustive(each) for each in values]
