"""A step is completed, and nobody is blamed, whatever gets SIGKILL while answers are half done."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from held_rollouts import HELD, HOLD, LAUNCHER, LEARNT

from benchmarks.harness.daemons import NodeProcess, wait_until
from benchmarks.harness.small_run import SPEC
from benchmarks.harness.swarm import Swarm, settle_on_one_lineage
from p2pdiloco.tasks.rl.checks import check_shape
from p2pdiloco.tasks.rl.episodes import unpack
from p2pdiloco.tasks.rl.rules import rulebook_of, task_key
from p2pdiloco_daemon.owner.preflight.signing import read_signed_spec
from tests.support.accusations import ACCUSATIONS

pytestmark = [
    pytest.mark.loopback,
    pytest.mark.slow,
    pytest.mark.timeout(1200),
]

NUM_TRAJECTORIES = 48
RL_SPEC = f"""
{SPEC.replace("sequence_length = 32", "sequence_length = 64")}
inner_steps = 2
[rl]
num_groups = {NUM_TRAJECTORIES // 4}
group_size = 4
turns_max = 3
answer_tokens_max = 3
"""
BLAME = (*ACCUSATIONS, "is banned")
LOSSES = ("timed out on a turn", "given up", "are not learnt from")
"""The kill must cause none of these. A slow start of three nodes on one machine can."""


@pytest.fixture
def swarm(tmp_path: Path) -> Iterator[Swarm]:
    with Swarm(tmp_path, RL_SPEC, launcher=LAUNCHER) as swarm:
        for name in "abc":
            swarm.join(name, invite=swarm.first.invite_for(name))
        for node in swarm.living():
            wait_for_worker(node)
        swarm.wait_until_together()
        yield swarm


def wait_for_worker(node: NodeProcess) -> None:
    node.until("its worker serves", lambda s: s["rollouts"] and s["rollouts"]["state"] == "serving")


def in_mid_generation(swarm: Swarm, step: int, *, dispatches: bool) -> NodeProcess | None:
    """Returns a node of that role whose worker stands still, and whose step is under way."""
    for node in swarm.living():
        worker = node.rollout_worker()
        is_held = worker and (swarm.root / HELD.format(pid=worker.pid)).exists()
        if is_held and (node.get()["dispatching"]["step"] == step) == dispatches:
            return node
    return None


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("process", "dispatches"),
    [
        pytest.param("daemon", True, id="daemon-dispatcher"),
        pytest.param("daemon", False, id="daemon-member"),
        pytest.param("worker", True, id="worker-dispatcher"),
        pytest.param("worker", False, id="worker-member"),
    ],
)
def test_a_step_survives_sigkill(swarm: Swarm, process: str, dispatches: bool) -> None:
    step = wait_until("a version", swarm.head)[0] + 2
    (hold := swarm.root / HOLD.format(step=step)).touch()
    victim = wait_until("a victim", lambda: in_mid_generation(swarm, step, dispatches=dispatches))
    assert not list(swarm.root.glob(LEARNT.format(step=step, trajectory="*", pid="*")))

    killed = victim.rollout_worker() if process == "worker" else victim
    assert killed
    said_before = {node.name: len(node.words()) for node in swarm.living()}
    killed.kill()
    hold.unlink()
    swarm.wait_for_merges(2)

    signed = read_signed_spec(swarm.first.directory)
    assert signed
    rules = rulebook_of(signed.spec, task_key(signed.spec), step)
    files = swarm.root.glob(LEARNT.format(step=step, trajectory="*", pid="*"))
    episodes = [unpack(file.read_bytes()) for file in files]
    assert sorted(each.trajectory for each in episodes) == list(range(NUM_TRAJECTORIES))
    for episode in episodes:
        assert not episode.has_failed
        check_shape(episode, rules)

    if process == "worker":
        victim.until("a restart", lambda status: status["rollouts"]["restarts"] == 1)
        wait_for_worker(victim)
    else:
        wait_until("its children to end", victim.left_nothing)
    settle_on_one_lineage(swarm.living())
    for node in swarm.living():
        status = node.get()
        assert status["tokens"]["adds_up"] and not status["defences"]["named"]
        assert not [words for words in BLAME if words in node.words()], node.words()
        said_since = node.words()[said_before[node.name] :]
        assert not [words for words in LOSSES if words in said_since], node.words()
