"""Three unequal members fine-tune an adapter on chats, and reach a known held-out loss.

The run has the settings of a new one. Its shards, trainers, rounds, codec and outer step are the
product's. The clock, the links and the learner's process are virtual, so the machine's speed does
not affect the result. With `-rP`, pytest shows the loss of each test.
"""

from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import pytest
from chat_loss import answer_loss
from seeds import seeds
from tiny_checkpoint import tiny_model, unseen_chats, write_chats, write_checkpoint

from benchmarks.harness.convergence.adapter_cell import REAL_VALUES, AdapterCell
from benchmarks.harness.convergence.adapter_swarm import play
from benchmarks.harness.convergence.whole_run import install
from p2pdiloco.models.memory.fit import Fit
from p2pdiloco.optim import replica, robust_merge
from p2pdiloco.optim.merge_rules import merge_payload
from p2pdiloco.optim.outer import write_outer_step
from p2pdiloco.recipes import fine_tuning, with_defaults
from p2pdiloco.spec import AdapterSpec, DataSpec, EndSpec
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_daemon.owner.preflight.build import build_run
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.workflows.doctor.sample_runs import SampleRun

pytestmark = pytest.mark.slow

KNOWN_LOSSES = [pytest.approx(loss, abs=0.02) for loss in (3.398, 3.421)]
"""One for each seed. The bound has two sides, because a fault such as too large a step can lower
the loss of so short a run.

Another processor's rounding moves the loss by up to 0.006, another order of synchronizers by up
to 0.03, and the faults below by over 0.05.
"""

NUM_CHATS = 200
HOMES = AdapterCell(
    speeds=(1.0, 1.0, 0.5), uplinks_mbit_s=(40, 20, 10), steps=20, slowness=6, has_free_merges=True
)
"""The steps take as long as those of QLoRA on a model of 8 B, and the payloads weigh as much.

Merges are free, so that the known loss does not change whenever their costs are measured anew.
"""


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> SampleRun:
    folder = tmp_path_factory.mktemp("lora")
    base = write_checkpoint(folder / "base", tiny_model(initializer_range=0.1))
    chats = write_chats(folder / "chats.jsonl", NUM_CHATS)
    data = DataSpec(source="files", paths=(chats.name,))
    draft = fine_tuning("sums", str(base), data, AdapterSpec(), sequence_length=256)
    draft = with_defaults(draft.model_copy(update={"end": EndSpec(epochs=1)}))
    directory = folder / "run"
    directory.mkdir()
    return SampleRun(build_run(Inputs(draft, folder), directory, is_kept=False).spec, directory)


def final_loss(run: SampleRun, seed: int) -> float:
    """Trains the swarm to its end, and returns the loss of its export on unseen chats."""
    assert run.spec.genesis
    payload_scale = REAL_VALUES / run.spec.genesis.num_parameters
    trainers = []
    for number in range(len(HOMES.speeds)):
        task = run.task()
        trainers.append(task.trainer(task.model(), f"m{number}", "cpu", Fit("float32", 4)))
    install(trainers[0], [each.copy() for each in run.first_weights()])
    # The run id seeds the elections. The real one depends on paths and on the weights' last bits.
    with patch.object(SignedSpec, "run_id", f"{seed:032x}"):
        figures, anchors = play(HOMES, run.spec, trainers, payload_scale)
    assert not figures["named"], "an honest member was flagged"
    with TemporaryDirectory() as export:
        run.task().export(anchors, Path(export))
        loss = answer_loss(export, unseen_chats(NUM_CHATS))
    print(f"the held-out loss is {loss:.4f}")  # noqa: T201
    return loss


@pytest.mark.essential
@pytest.mark.parametrize("seed", seeds(len(KNOWN_LOSSES), quick=1))
def test_the_swarm_reaches_its_known_loss(run: SampleRun, seed: int) -> None:
    assert final_loss(run, seed) == KNOWN_LOSSES[seed]


@pytest.mark.exhaustive
@pytest.mark.parametrize("factor", [0.0, -1.0, 0.5, 2.0])
def test_an_outer_step_of_the_wrong_size_misses_that_loss(run: SampleRun, factor: float) -> None:
    def wrong_step(anchor, momentum, delta, step, out):
        scaled = replace(step, learning_rate=factor * step.learning_rate)
        write_outer_step(anchor, momentum, delta, scaled, out)

    with patch.object(replica, "write_outer_step", wrong_step):
        assert final_loss(run, seed=0) != KNOWN_LOSSES[0]


@pytest.mark.exhaustive
def test_a_merge_of_only_one_contribution_misses_that_loss(run: SampleRun) -> None:
    """The auditors share the fault, so only the loss can show it."""

    def merge_first(deltas, weights, *settings):
        return merge_payload(deltas[:1], weights[:1], *settings)

    with patch.object(robust_merge, "merge_payload", merge_first):
        assert final_loss(run, seed=0) != KNOWN_LOSSES[0]
