"""A member's node shares its card with other programs, streams from RAM, and takes part in RL."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from attached import tokens_merged

from benchmarks.harness.daemons import PATIENCE_S, NodeProcess, wait_until
from benchmarks.harness.swarm import Swarm
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.drafting.spec_file import write_draft
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.workflows.doctor import sample_runs
from tests.cuda import streaming_learner
from tests.cuda.homes import Homes, has_stepped, setup_of

pytestmark = [pytest.mark.loopback, pytest.mark.slow]

InviteTo = Callable[[Callable[[Path], RunSpec]], str]


@pytest.fixture
def invite_to(tmp_path: Path) -> Iterator[InviteTo]:
    """Starts the bootstrap peer of one of the doctor's runs, and returns its invite."""

    def start(write_inputs: Callable[[Path], RunSpec]) -> str:
        write_draft(tmp_path / "run.toml", write_inputs(tmp_path))
        return stack.enter_context(Swarm(tmp_path, None)).first.invite

    with ExitStack() as stack:
        yield start


def contributes(node: NodeProcess) -> JsonObject:
    """Waits until more of its work has been merged, and returns its status."""
    before = tokens_merged(node)
    return node.until("merged work", lambda status: status["tokens"]["merged"] > before)


def test_a_pause_frees_the_card_and_the_node_resumes_on_it(
    homes: Homes, invite_to: InviteTo
) -> None:
    card = homes.card("4060")
    node = homes.join("4060", invite_to(sample_runs.chat), ["--precision", "bf16"])
    contributes(node)
    assert card.used_bytes()
    assert main(["pause", "--dir", str(node.directory)]) == 0
    # While the node still saves, its status is "paused" too, but has the old learner's steps.
    status = node.until("a pause", lambda status: status["learner"]["state"] == "stopped")
    assert status["state"] == "paused"
    wait_until("an empty card", lambda: not card.used_bytes())
    assert main(["resume", "--dir", str(node.directory)]) == 0
    node.until("a step", has_stepped)
    assert setup_of(contributes(node)) == ("cuda", "bf16", 0)


@pytest.mark.exhaustive
def test_a_node_on_a_full_card_says_what_it_needs(homes: Homes, invite_to: InviteTo) -> None:
    card, invite = homes.card("2060"), invite_to(sample_runs.chat)
    with card.taken(card.card.free_bytes):
        node = homes.join("2060", invite)
        assert node.process.wait(PATIENCE_S) == 2, node.words()
    assert "of memory on cuda" in node.words() and "close other programs" in node.words()


@pytest.mark.exhaustive
def test_a_node_streams_a_layer_from_ram(homes: Homes, invite_to: InviteTo) -> None:
    node = homes.join("4060", invite_to(sample_runs.chat), launcher=streaming_learner.LAUNCHER)
    status = contributes(node)
    assert setup_of(status) == ("cuda", "4bit", 0)
    assert status["learner"]["fit"]["num_streamed_layers"] == 1


def test_a_node_generates_and_learns_on_one_card(homes: Homes, invite_to: InviteTo) -> None:
    node = homes.join("3090", invite_to(sample_runs.rl), ["--precision", "bf16"])
    status = node.until("merges", lambda status: status["merges_total"] >= 2)
    assert "the rollout worker generates on cuda, in bfloat16" in node.words()
    assert setup_of(status) == ("cuda", "bf16", 0) and status["rollouts"]["restarts"] == 0
