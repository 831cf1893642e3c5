"""Every public name of a release can still be imported, and means what it meant."""

import subprocess
import sys
from importlib import import_module
from operator import attrgetter
from pathlib import Path

import pytest
from protocol_builders import A, make_node

from p2pdiloco._compat import MOVED_IN_DAEMON
from p2pdiloco.tasks.rl import losses
from p2pdiloco.tasks.rl.checks import Reason

RELEASED = [
    line.split()
    for path in sorted((Path(__file__).parents[1] / "fixtures").glob("*/names.txt"))
    for line in path.read_text().splitlines()
]


@pytest.mark.parametrize("names", RELEASED, ids=lambda names: names[0])
def test_a_released_module_has_all_its_names(names: list[str]) -> None:
    module, imported = import_module(names[0]), {}
    exec(f"from {names[0]} import *", imported)
    assert {name for name in names[1:] if "." not in name} <= imported.keys()
    for name in names[1:]:
        owner, _, member = name.rpartition(".")
        assert hasattr(attrgetter(owner)(module) if owner else module, member), name


def test_an_old_module_is_its_successor() -> None:
    assert import_module("p2pdiloco.rl.losses") is losses
    assert losses.__spec__.name == "p2pdiloco.tasks.rl.losses"


def test_a_moved_module_of_the_daemon_is_its_successor() -> None:
    for old, new in MOVED_IN_DAEMON.items():
        assert import_module(f"p2pdiloco_daemon.{old}") is import_module(f"p2pdiloco_daemon.{new}")


def test_a_name_that_never_existed_is_not_found() -> None:
    with pytest.raises(ModuleNotFoundError, match=r"p2pdiloco\.rl\.nothing"):
        import_module("p2pdiloco.rl.nothing")
    assert not hasattr(import_module("p2pdiloco.protocol.state"), "nothing")


def test_a_node_has_its_old_members() -> None:
    node = make_node(A)
    assert node.synchronizer is node.strategy.synchronizer and node.gossiper is None
    assert node.state.post == node.state.synchronizer_of


def test_an_enum_member_is_found_by_its_old_name() -> None:
    assert Reason["WRONG_STORY"] is Reason.WRONG_TRANSCRIPT


def test_the_codecs_still_behave_as_a_dict() -> None:
    quantize = import_module("p2pdiloco.compress.quantize")
    assert quantize.QUANTIZERS.copy()["int8"] == quantize.BlockInt(256, 127)


@pytest.mark.exhaustive
def test_a_new_interpreter_imports_each_module_from_its_package() -> None:
    paths = (names[0].rpartition(".") for names in RELEASED)
    lines = [f"from {of} import {name}" if of else f"import {name}" for of, _, name in paths]
    subprocess.run([sys.executable, "-c", "\n".join(lines)], check=True)
