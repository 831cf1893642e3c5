"""The benchmarks replace only attributes that exist.

Most benchmarks run for too long to be tested, so a rename in the product would otherwise show only
when one is started.
"""

import ast
import importlib
from collections.abc import Iterator
from operator import attrgetter
from pathlib import Path

import pytest

from benchmarks.harness.reporting import REPOSITORY


def patched_names(path: Path) -> Iterator[str]:
    """Yields "OWNER.NAME" for each `patch.object(OWNER, "NAME", ...)` in the file."""
    for node in ast.walk(ast.parse(path.read_text())):
        match node:
            case ast.Call(func, [owner, ast.Constant(str(name)), *_]):
                if ast.unparse(func).endswith("patch.object"):
                    yield f"{ast.unparse(owner)}.{name}"


PATCHING = sorted(
    str(path.relative_to(REPOSITORY))
    for path in REPOSITORY.glob("benchmarks/**/*.py")
    if not path.match("tests/*") and "patch.object(" in path.read_text()
)


@pytest.mark.essential
@pytest.mark.parametrize("file", PATCHING)
def test_what_a_benchmark_replaces_exists(file: str) -> None:
    module = importlib.import_module(file.removesuffix(".py").replace("/", "."))
    missing = []
    for name in patched_names(REPOSITORY / file):
        # An owner that is a local variable cannot be looked up here.
        if hasattr(module, name.partition(".")[0]):
            owner, _, attribute = name.rpartition(".")
            if not hasattr(attrgetter(owner)(module), attribute):
                missing.append(name)
    assert not missing
