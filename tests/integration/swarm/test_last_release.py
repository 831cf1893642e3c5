"""A real node of the last release trains beside a new one, and is then upgraded."""

import os
from importlib.metadata import version
from pathlib import Path

import pytest

from benchmarks.harness.daemons import NodeProcess
from benchmarks.harness.launchers import FORKED, Executed
from benchmarks.harness.released_code import (
    LAST_RELEASE,
    defaults_of,
    is_in_history,
    unpack_release,
)
from benchmarks.harness.small_run import SPEC
from benchmarks.harness.swarm import Swarm, settle_on_one_lineage
from p2pdiloco.spec import DEFAULTS
from p2pdiloco_daemon.status.view import JsonObject

pytestmark = [
    pytest.mark.loopback,
    pytest.mark.slow,
    pytest.mark.timeout(1200),
]


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Executed:
    if not is_in_history(LAST_RELEASE):
        refuse = pytest.fail if os.environ.get("REQUIRE_LAST_RELEASE") else pytest.skip
        refuse(f"the git history of this checkout lacks {LAST_RELEASE}")
    return unpack_release(LAST_RELEASE, tmp_path_factory.mktemp("release"))


def wait_for_joint_merges_led_by(leader: NodeProcess, follower: NodeProcess) -> None:
    peer = leader.get()["peer_id"]

    def has_one(status: JsonObject) -> bool:
        merges = (each for each in status["rounds"] if each["outcome"] == "merged")
        joint = (each for each in merges if len(each["contributors"]) == 2)
        return any(each["synchronizer"] == peer for each in joint)

    follower.until(f"a merge of both that {leader.name} has led", has_one)


@pytest.mark.parametrize("owner", ["old", pytest.param("new", marks=pytest.mark.exhaustive)])
def test_an_old_and_a_new_node_train_one_model(
    tmp_path: Path, released: Executed, owner: str
) -> None:
    draft = SPEC.replace(f'defaults = "{DEFAULTS}"', f'defaults = "{defaults_of(LAST_RELEASE)}"')
    (tmp_path / "run.toml").write_text(draft)
    with Swarm(tmp_path, spec=None, launcher=released if owner == "old" else FORKED) as swarm:
        new = swarm.join("new", invite=swarm.first.invite_for("new"), launcher=FORKED)
        old = swarm.join("old", launcher=released)
        wait_for_joint_merges_led_by(old, new)
        wait_for_joint_merges_led_by(new, old)
        settle_on_one_lineage([old, new])
        before = old.get()
        assert before["app_version"] == LAST_RELEASE
        assert new.get()["app_version"] == version("p2pdiloco")
        assert before["tokens"]["adds_up"] and new.get()["tokens"]["adds_up"]
        heads = [each["digest"] for each in before["fragments"]]
        swarm.first.until("the model", lambda s: [f["digest"] for f in s["fragments"]] == heads)

        swarm.leave()
        upgraded = swarm.join("old", launcher=FORKED)
        merged = before["tokens"]["merged"]
        after = upgraded.until(
            "more merges", lambda s: s["members"] and s["tokens"]["merged"] > merged
        )
        assert after["peer_id"] == before["peer_id"] and after["tokens"]["adds_up"]
        for daemon in (swarm.first, new, upgraded):
            assert "Traceback" not in daemon.words() and "damaged" not in daemon.words()
