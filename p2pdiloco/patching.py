"""Replaces names inside other libraries, and fails loudly if such a name no longer exists.

A plain assignment to a name that a library has since renamed would succeed and have no effect.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from p2pdiloco.errors import LibraryError


def original(owner: object, name: str) -> Any:
    """Returns an attribute of a library's module, class or object, or raises LibraryError."""
    if not hasattr(owner, name):
        owner_name = getattr(owner, "__name__", type(owner).__name__)
        raise LibraryError(
            f"p2pdiloco replaces {owner_name}.{name}, which the installed version of that library "
            "does not have; install the tested versions (docs/how-to/install.md)"
        )
    return getattr(owner, name)


def patch(owner: object, name: str, value: object) -> None:
    """Replaces an attribute permanently. Raises LibraryError if the attribute does not exist."""
    original(owner, name)
    setattr(owner, name, value)


@contextmanager
def patched(owner: object, name: str, value: object) -> Iterator[None]:
    """Replaces an attribute until the block ends. Raises LibraryError if it does not exist."""
    before = original(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, before)
