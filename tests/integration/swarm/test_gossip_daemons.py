"""Real daemons that mix: below their quorum, with an outer step by quorum, and adaptively."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from benchmarks.harness.daemons import NodeProcess, wait_until
from benchmarks.harness.small_run import FIXED_ROUNDS, SPEC
from benchmarks.harness.swarm import Swarm, all_reached, settle_on_one_lineage
from p2pdiloco.protocol.trust.merge_limits import STEPS_RATIO_MAX
from p2pdiloco.strategies.quorum.contributor import DISCOUNTED
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.status.view import JsonObject

pytestmark = [
    pytest.mark.loopback,
    pytest.mark.slow,
    pytest.mark.timeout(1800),
]

BELOW_QUORUM = FIXED_ROUNDS + "quorum = 3\ngossip_below_quorum = true\n"
SEVERAL_BYTES = 40_000
"""Of values: a fragment has 10,000 parameters, in int8."""
COUNTED_TOKENS_MAX = 3 * STEPS_RATIO_MAX * 8 * 64
"""The most that counts of a member's work in one merge of each of the 3 fragments, with an H of 8
and 64 tokens in a step. An idle machine trains more than that while the third member is away."""
FACTORED = FIXED_ROUNDS + 'strategy = "factored"\nquorum = 2\n'
ADAPTIVE = SPEC + 'strategy = "gossip"\nnum_fragments = 3\n'


@pytest.fixture
def swarm(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Swarm]:
    with Swarm(tmp_path, request.param) as running:
        yield running


def with_spec(spec: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("swarm", [spec], ids=["swarm"], indirect=True)


def says(node: NodeProcess, words: str) -> bool:
    status = node.status()
    return status is not None and words in status["sentence"]


@pytest.mark.exhaustive
@with_spec(BELOW_QUORUM)
def test_too_few_for_a_merge_mix_until_the_third_is_back_and_lose_nothing(swarm: Swarm) -> None:
    anna, bert, cleo = [swarm.join(name) for name in ("anna", "bert", "cleo")]
    both = (anna, bert)
    wait_until("merges of three", lambda: all_reached(anna.versions(), [2, 2, 2]))
    cleo.kill()
    for node in both:
        wait_until("they notice", partial(says, node, "fewer than the quorum of 3"))
    wait_until("they swap values", lambda: all(_swapped(node) > SEVERAL_BYTES for node in both))
    steps = [node.get()["learner"]["step"] for node in both]
    wait_until("they train on", lambda: all(map(_has_stepped, both, steps, strict=False)))
    alone = [node.get() for node in both]
    newest = [max(each) for each in zip(*map(_versions, alone), strict=True)]
    cleo = swarm.join("cleo")
    wanted = [version + 2 for version in newest]
    wait_until("merges again", lambda: all(all_reached(n.versions(), wanted) for n in both))
    for node, then in zip(both, alone, strict=True):
        before, now = then["tokens"], node.get()["tokens"]
        counted, half = now["merged"] - before["merged"], before["pending"] / 2
        assert counted + now["rejected"].get(DISCOUNTED, 0) > half > 0, (before, now)
        assert counted > min(half, COUNTED_TOKENS_MAX), (before, now)
    settle_on_one_lineage([anna, bert, cleo])
    for node in (anna, bert, cleo):
        status = node.get()
        assert status["tokens"]["adds_up"]
        merged = [r["contributors"] for r in status["rounds"] if r["outcome"] == "merged"]
        assert all(len(contributors) == 3 for contributors in merged)


def _versions(status: JsonObject) -> list[int]:
    return [fragment["version"] for fragment in status["fragments"]]


def _has_stepped(node: NodeProcess, since: int) -> bool:
    status = node.status()
    return status is not None and status["learner"]["step"] > since


def _swapped(node: NodeProcess) -> int:
    """Bytes of others' values that it received."""
    status = node.status()
    kinds = status["traffic"]["by_kind"] if status else {}
    return int(kinds["mix"]["received_bytes"]) if "mix" in kinds else 0


@pytest.mark.exhaustive
@with_spec(FACTORED)
def test_nodes_that_wait_for_a_quorum_tell_how_far_their_predictions_are_apart(
    swarm: Swarm,
) -> None:
    nodes = [swarm.join(name) for name in ("anna", "bert")]
    wait_until("rounds", lambda: all(all_reached(n.versions(), [4, 4, 4]) for n in nodes))
    apart = [wait_until("they are near", partial(_apart, node)) for node in nodes]
    assert all(each["curve"][-1][1] == each["outputs"] for each in apart)
    for node in nodes:
        wait_until("a mix of both", partial(_has_mixed, node))
    for node in nodes:
        node.settle()
    settled = [wait_until("all is settled", partial(_settled, node)) for node in nodes]
    assert all(status["tokens"]["adds_up"] and status["tokens"]["merged"] for status in settled)


@with_spec(ADAPTIVE)
def test_a_new_run_measures_its_uplinks_and_ends_with_the_mean_of_its_members(swarm: Swarm) -> None:
    nodes = [swarm.join(name) for name in ("anna", "bert")]
    # A node has a plan as soon as any learner steps, even if it is still fetching the model.
    swarm.wait_until_together()
    for node in nodes:
        wait_until("a plan for the measured uplink", partial(_has_measured_plan, node))
    assert main(["finish", "--dir", str(swarm.root / "boot")]) == 0
    for node in nodes:
        wait_until("the last mix", partial(_has_said, node, "averaged with 1 of 1 partners"))
        wait_until("the end", partial(_has_said, node, "other nodes have confirmed the final"))


def _has_said(node: NodeProcess, words: str) -> bool:
    return words in node.words()


def _has_measured_plan(node: NodeProcess) -> bool:
    status = node.status()
    plan = status and status["traffic"]["upload_capacity_bytes_per_s"] and status["plan"]
    return bool(plan and plan["density"] and "not measured" not in plan["density_reason"])


def _apart(node: NodeProcess) -> JsonObject | None:
    """Once both were evaluated after some training."""
    status = node.status()
    told: JsonObject | None = status["disagreement"] if status else None
    return told if told and told["outputs"] and 0 < told["outputs"] < 0.3 else None


def _has_mixed(node: NodeProcess) -> bool:
    """One round at least in which the other's outer gradient came in time."""
    status = node.status()
    rounds = status["rounds"] if status else []
    return any("then 1 of 1" in ended["reason"] for ended in rounds)


def _settled(node: NodeProcess) -> JsonObject | None:
    status = node.status()
    return status if status and status["state"] == "settled" else None
