"""The daemon touches none of a core's parts. It posts events, and reads through `node.read`.

An import rule in `pyproject.toml` also keeps the classes of those parts from it.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from protocol_builders import make_node

DAEMON = Path(__file__).parents[1] / "daemon/p2pdiloco_daemon"
CORE = make_node()
PARTS = {*vars(CORE), *vars(CORE.read)} - {"read"}

_NAMES_A_CORE = re.compile(r"(\b|_)(node|core|read)$")
"""A core and its reader are recognized by their names, so no other name may be given to one."""


def violations(source: str) -> Iterator[int]:
    """Yields the number of each line that touches a part of a core, or hides a core by its name."""
    nodes = list(ast.walk(ast.parse(source)))
    called = {each.func for each in nodes if isinstance(each, ast.Call)}  # No part is callable.
    for each in nodes:
        match each:
            case ast.Attribute(owner, name) if name in PARTS and each not in called:
                if _NAMES_A_CORE.search(ast.unparse(owner)):
                    yield each.lineno
            case ast.arg(name, ast.Name("Node") | ast.BinOp(ast.Name("Node"))):
                if "from p2pdiloco.node " in source and not _NAMES_A_CORE.search(name):
                    yield each.lineno
            case ast.Assign([target], value) if ast.unparse(value).endswith("shell.node"):
                if not _NAMES_A_CORE.search(ast.unparse(target)):
                    yield each.lineno


@pytest.mark.parametrize(
    "source",
    [
        "shell.node.state.uplink_mb_s = 1.0",
        "tokens = self._node.strategy.tokens_merged",
        "node.ending.advance()",
        "node.read._state",
        "hidden = self._shell.node",
        "from p2pdiloco.node import Node\ndef look(hidden: Node | None): ...",
    ],
)
def test_a_violation_is_found(source: str) -> None:
    assert list(violations(source))


@pytest.mark.essential
def test_the_daemon_touches_no_part_of_a_core() -> None:
    files = DAEMON.rglob("*.py")
    assert not [f"{file}:{line}" for file in files for line in violations(file.read_text())]
