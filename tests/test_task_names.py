"""No source asks which task a run has. It asks the task's definition, as a package's task needs."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from p2pdiloco.registry import TASK_DEFINITIONS

ROOT = Path(__file__).parents[1]
FOLDERS = ("p2pdiloco", "daemon/p2pdiloco_daemon", "bootstrap/p2pdiloco_bootstrap")

EXEMPT = "daemon/p2pdiloco_daemon/cli/demo.py"
"""Its --task chooses among the demo's own scenarios, some of which are named like tasks."""

_NAMES_A_TASK = re.compile(r"(task|task_name|kind)\W*$")
"""Words such as "text" and "chat" also name the types of messages and the formats of prompts, so a
comparison counts only if its other side ends in one of these."""


def has_name(node: ast.AST) -> bool:
    """Returns whether the node is a task's name, or a collection or a pattern that has one."""
    if isinstance(node, ast.Call | ast.Subscript):
        return False
    if isinstance(node, ast.Constant):
        return node.value in TASK_DEFINITIONS
    return any(map(has_name, ast.iter_child_nodes(node)))


def comparisons(source: str) -> Iterator[int]:
    """Yields the number of each line that compares a task with a name."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Compare):
            subjects = [node.left, *node.comparators]
            values: list[ast.AST] = [*subjects]
        elif isinstance(node, ast.Match):
            subjects = [node.subject]
            values = [case.pattern for case in node.cases]
        else:
            continue
        is_about_a_task = any(_NAMES_A_TASK.search(ast.unparse(each)) for each in subjects)
        if is_about_a_task and any(map(has_name, values)):
            yield node.lineno


@pytest.mark.parametrize(
    "source",
    [
        'spec.task_name == "dpo"',
        '"dpo" != draft.task',
        'options.task not in (None, "rl")',
        'document.get("task") == "script"',
        'match task:\n    case "chat" | "dpo": pass',
    ],
)
def test_a_comparison_is_found(source: str) -> None:
    assert list(comparisons(source)) == [1]


@pytest.mark.essential
def test_no_python_compares_a_task_with_a_name() -> None:
    files = [file for folder in FOLDERS for file in (ROOT / folder).rglob("*.py")]
    files.remove(ROOT / EXEMPT)
    found = [f"{file}:{line}" for file in files for line in comparisons(file.read_text())]
    assert not found


def test_nor_does_the_status_page() -> None:
    scripts = list((ROOT / "daemon/p2pdiloco_daemon/status/static").glob("*.js"))
    comparison = re.compile(r"\.task\s*[!=]=|includes\([\w.]*\.task\)")
    assert scripts
    assert not [file.name for file in scripts if comparison.search(file.read_text())]
