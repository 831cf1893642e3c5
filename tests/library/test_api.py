"""docs/reference/api.md describes exactly what the package exports."""

import ast
import inspect
import re
import subprocess
import sys
from pathlib import Path

import pytest

import p2pdiloco

PAGE = (Path(__file__).parents[2] / "docs/reference/api.md").read_text()
LISTED = dict(re.findall(r"^\| `(\w+)(?:\((.*?)\))?`", PAGE, re.MULTILINE))


def test_the_page_and_type_checkers_see_exactly_the_exported_names() -> None:
    source = ast.parse(inspect.getsource(p2pdiloco))
    imports = [each for each in source.body if isinstance(each, ast.ImportFrom) and each.is_lazy]
    typed = [alias.name for each in imports for alias in each.names]
    assert sorted(LISTED) == sorted(p2pdiloco.__all__) == sorted(typed)
    assert set(LISTED) <= set(dir(p2pdiloco))
    assert not hasattr(p2pdiloco, "nothing")


@pytest.mark.parametrize("name", LISTED)
def test_a_name_has_the_listed_arguments(name: str) -> None:
    exported, arguments = getattr(p2pdiloco, name), re.findall(r"\w+", LISTED[name])
    if arguments:
        assert list(inspect.signature(exported).parameters)[: len(arguments)] == arguments


def test_the_example_learns(capsys: pytest.CaptureFixture[str]) -> None:
    (example,) = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
    exec(example, {})
    first, second, third = map(float, re.findall(r"loss (.*)", capsys.readouterr().out))
    assert first > second > third


@pytest.mark.essential
def test_heavy_packages_are_imported_only_when_needed() -> None:
    program = """
import sys, p2pdiloco
assert not {"numpy", "pydantic"} & set(sys.modules)
import p2pdiloco.tasks
from p2pdiloco import decode, merge, nesterov_step, parse_spec, registry
parse_spec('name = "a"\\ntask = "chat"', "")
[*registry.MERGE_RULES.values(), *registry.CODECS.values(), *registry.ENVIRONMENTS.values()]
assert not {"torch", "transformers"} & set(sys.modules)
"""
    subprocess.run([sys.executable, "-c", program], check=True)
