"""Every public name of a release can still be imported, and means what it meant."""

import inspect
import subprocess
import sys
from importlib import import_module
from operator import attrgetter
from pathlib import Path

import pytest
from protocol_builders import A, make_node

from p2pdiloco._compat import MOVED_IN_BOOTSTRAP, MOVED_IN_DAEMON, RENAMED
from p2pdiloco.spec import GenesisSpec, InnerSpec, RunSpec, SyncSpec, TensorLayout
from p2pdiloco.tasks.rl import losses
from p2pdiloco.tasks.rl.checks import Reason

RELEASED = [
    line.split()
    for path in sorted((Path(__file__).parents[1] / "fixtures").glob("*/names.txt"))
    for line in path.read_text().splitlines()
]

EXECUTED_BY_0_6_0 = """
    bootstrap_peer.evaluation_child cli.drafting.columns cli.drafting.pictures cli.forked cli.main
    demo.evaluation demo.warm_start doctor.device_process doctor.torch_process export.push
    learner.process limits.resources preflight.draft_check preflight.gguf_check preflight.survey
    provision.first_states_process provision.hub_process provision.tokenize_process
    rl.user_code.child rl.worker.grammar.matchers rl.worker.process service.supervisor
    system.gguf_converter system.processes.parent_death
"""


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


def test_a_moved_module_of_the_network_layer_is_its_successor() -> None:
    for old, new in MOVED_IN_BOOTSTRAP.items():
        successor = import_module(f"p2pdiloco_bootstrap.{new}")
        assert import_module(f"p2pdiloco_bootstrap.{old}") is successor


def test_each_moved_module_of_the_library_is_its_successor() -> None:
    for old, new in RENAMED.items():
        if ":" not in old:
            assert import_module(f"p2pdiloco.{old}") is import_module(f"p2pdiloco.{new}")


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("p2pdiloco.data.images.reader", "p2pdiloco.data.classification.reader"),
        ("p2pdiloco_daemon.cli.drafting.run_draft", "p2pdiloco_daemon.owner.drafting.run_draft"),
        ("p2pdiloco_daemon.rl.worker.messages", "p2pdiloco_daemon.training.rl.worker.messages"),
    ],
)
def test_a_module_moves_with_its_package(old: str, new: str) -> None:
    assert import_module(old) is import_module(new)


@pytest.mark.parametrize("name", EXECUTED_BY_0_6_0.split())
def test_a_module_that_a_release_executes_still_has_a_main_part(name: str) -> None:
    module = import_module(f"p2pdiloco_daemon.{name}")
    assert 'if __name__ == "__main__":' in inspect.getsource(module)


def test_a_new_interpreter_runs_a_module_by_its_old_name() -> None:
    """Without its arguments, the main part of that module fails."""
    command = [sys.executable, "-P", "-m", "p2pdiloco_daemon.rl.worker.grammar.matchers"]
    errors = subprocess.run(command, capture_output=True, text=True).stderr
    assert 'training/rl/worker/grammar/matchers.py", line' in errors and "IndexError" in errors


def test_a_name_that_never_existed_is_not_found() -> None:
    with pytest.raises(ModuleNotFoundError, match=r"p2pdiloco\.rl\.nothing"):
        import_module("p2pdiloco.rl.nothing")
    assert not hasattr(import_module("p2pdiloco.protocol.state"), "nothing")


def test_a_node_has_its_old_members() -> None:
    node = make_node(A)
    assert node.synchronizer is node.strategy.synchronizer and node.gossiper is None
    assert node.state.post == node.state.synchronizer_of


@pytest.mark.parametrize(
    ("keys", "has_keys_of_3_and_6", "rounds_version", "signed_version"),
    [
        ({}, (False, False), 1, 1),
        ({"sync": SyncSpec(adaptive=True)}, (True, False), 1, 3),
        ({"inner": InnerSpec(schedule="linear")}, (False, True), 1, 6),
        ({"sync": SyncSpec(wait_for=2)}, (False, False), 8, 8),
    ],
)
def test_a_spec_has_its_old_members(
    keys: dict[str, object],
    has_keys_of_3_and_6: tuple[bool, bool],
    rounds_version: int,
    signed_version: int,
) -> None:
    draft = RunSpec.model_validate({"name": "old"} | keys)
    tensors = (TensorLayout(name="weight", shape=()),)
    genesis = GenesisSpec(num_parameters=1, tensors=tensors, state_digests=("0" * 64,))
    assert attrgetter("needs_protocol_3", "steers_learners")(draft) == has_keys_of_3_and_6
    assert attrgetter("rounds_protocol_version")(draft) == rounds_version
    assert attrgetter("protocol_version_with")(draft)(genesis=genesis) == signed_version


@pytest.mark.parametrize(
    ("sync", "has_newer_rules", "needs_protocol_8"),
    [({}, False, False), ({"wait_for": 2}, False, True), ({"rules": "0.4"}, True, True)],
)
def test_a_spec_has_the_members_of_0_4_0(
    sync: dict[str, object], has_newer_rules: bool, needs_protocol_8: bool
) -> None:
    draft = RunSpec.model_validate({"name": "old", "sync": sync})
    assert attrgetter("sync.has_newer_rules")(draft) is has_newer_rules
    assert attrgetter("needs_protocol_8")(draft) is needs_protocol_8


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
