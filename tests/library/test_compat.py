"""Every public name of a release can still be imported, and means what it meant."""

import subprocess
import sys
from importlib import import_module
from operator import attrgetter
from pathlib import Path

import pytest
from protocol_builders import A, make_node

from p2pdiloco.tasks.rl import losses

RELEASED = [
    line.split()
    for path in sorted((Path(__file__).parents[1] / "fixtures").glob("*/names.txt"))
    for line in path.read_text().splitlines()
]


@pytest.mark.parametrize("names", RELEASED, ids=lambda names: names[0])
def test_a_released_module_has_all_its_names(names: list[str]) -> None:
    module = import_module(names[0])
    for name in names[1:]:
        owner, _, member = name.rpartition(".")
        assert hasattr(attrgetter(owner)(module) if owner else module, member), name


def test_an_old_module_is_its_successor() -> None:
    assert import_module("p2pdiloco.rl.losses") is losses
    assert losses.__spec__.name == "p2pdiloco.tasks.rl.losses"


def test_a_name_that_never_existed_is_not_found() -> None:
    with pytest.raises(ModuleNotFoundError, match=r"p2pdiloco\.rl\.nothing"):
        import_module("p2pdiloco.rl.nothing")
    assert not hasattr(import_module("p2pdiloco.protocol.state"), "nothing")


def test_a_node_has_its_old_members() -> None:
    node = make_node(A)
    assert node.synchronizer is node.strategy.synchronizer and node.gossiper is None
    assert node.state.post == node.state.synchronizer_of


def test_an_old_name_may_be_the_first_import_of_a_program() -> None:
    program = "from p2pdiloco.protocol import pacing, links; print(links.Links.__name__)"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "PairExchanges\n"
