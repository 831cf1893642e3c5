"""Each package's docstring says which of its parts to read first, and a program starts last."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PACKAGES = sorted(
    path.parent
    for root in ("p2pdiloco", "daemon", "bootstrap")
    for path in (ROOT / root).rglob("__init__.py")
)


@pytest.mark.parametrize("package", PACKAGES, ids=lambda path: str(path.relative_to(ROOT)))
def test_a_package_names_parts_that_exist(package: Path) -> None:
    docstring = ast.get_docstring(ast.parse((package / "__init__.py").read_text())) or ""
    modules = {path.name for path in package.glob("*.py")}
    packages = {f"{path.parent.name}/" for path in package.glob("*/__init__.py")}
    named = set(re.findall(r"`(\w+\.py|\w+/)`", docstring))
    assert named and named <= modules | packages
    assert all(ast.get_docstring(ast.parse(each.read_text())) for each in package.glob("*.py"))


def test_a_module_that_is_executed_defines_everything_before_it_runs() -> None:
    for module in (each for package in PACKAGES for each in package.glob("*.py")):
        _, guard, rest = module.read_text().partition('\nif __name__ == "__main__":\n')
        assert not (guard and re.search(r"^\S", rest, re.MULTILINE)), module
