"""One run of `benchmarks.finetuning.mixed_bases`, in which simulated members train a real model."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any
from unittest.mock import patch

from transformers import AutoTokenizer, PreTrainedModel

from benchmarks.convergence.adapter_cells import ADAPTER_CELLS
from benchmarks.convergence.worth_runs import with_settings
from benchmarks.finetuning.update_cost import measured_cost, whole_updates
from benchmarks.harness.convergence.adapter_cell import REAL_VALUES, STEP_S
from benchmarks.harness.convergence.whole_run import BOOTSTRAP_PEER, until_the_end
from benchmarks.harness.model_measures import total_loss
from benchmarks.harness.virtual_swarm import Member, VirtualSwarm
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.models.memory.fit import Fit, Precision
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.optim.merge import Vector
from p2pdiloco.spec import AdapterSpec, DataSpec, RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.strategies.quorum import timing
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.text import TextTask
from p2pdiloco_daemon.owner.drafting.run_draft import pretrained_draft
from p2pdiloco_daemon.owner.preflight.build import build_run
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.owner.preflight.run_writing import Built
from p2pdiloco_daemon.storage.genesis_states import genesis_anchors

CELL = ADAPTER_CELLS["lora-4-at-20"]
MEMBERS = tuple(f"m{i}" for i in range(len(CELL.speeds)))
NUM_HELD_OUT = 64
FIT = Fit("float32", 1)


@dataclass(frozen=True)
class Workload:
    """What all arms of one comparison share."""

    model: str
    problems: int
    """So many of the shortest problems are used, the held-out ones included."""
    steps: int
    """Of each member."""
    batch_size: int
    seed: int


@dataclass
class Job:
    """`data` has GSM8K's training set as JSON lines. Files are made in `scratch`."""

    workload: Workload
    data: Path
    scratch: Path
    precisions: Sequence[Precision] = (FIT.precision,) * len(MEMBERS)
    """Of each member's base."""

    def virtual(self, draft: RunSpec) -> tuple[RunSpec, dict[str, Any]]:
        spec = _build(draft, directory := self.scratch / "first").spec
        cost = measured_cost(_trainer(spec, directory, "timed", FIT.precision))
        trainers = {
            f"m{i}": _trainer(spec, directory, f"m{i}", precision)
            for i, precision in enumerate(self.precisions)
        }
        nodes = VirtualSwarm(
            self.scratch / "members", spec, genesis_anchors(directory, spec), spec.seed
        )
        nodes.charges_merges = True
        nodes.network.payload_scale = scale = payload_scale(spec)
        batch_s = spec.inner.batch_steps * cost.mean_step_s(spec.inner.batch_steps)
        bootstrap_peer = Member(
            BOOTSTRAP_PEER, None, uplink_mbit_s=CELL.uplink_mbit_s * STEP_S / batch_s
        )
        charged = replace(bootstrap_peer, step_s=cost.step_s, overhead_s=cost.overhead_s)
        members = [replace(charged, name=name, trainer=each) for name, each in trainers.items()]
        anchors = list[Vector]()

        async def scenario() -> dict[str, Any]:
            nodes.start(*members, bootstrap_peer)
            facts = await until_the_end(nodes, MEMBERS[0], self.workload.steps * batch_s)
            anchors.extend(each.copy() for each in nodes.anchors(MEMBERS[0]))
            return facts

        with patch.object(timing, "PULL_BYTES_PER_S_MIN", timing.PULL_BYTES_PER_S_MIN / scale):
            facts = nodes.play(scenario)
        steps = [each.num_steps for each in trainers.values()]
        facts["cost"] = asdict(cost)
        if set(self.precisions) == {"4bit"}:
            facts["loss_in_4_bits"] = loss_of(spec, directory, anchors, "4bit")
        return spec, {"loss": loss_of(spec, directory, anchors), **facts, "steps": steps}

    def swarm_draft(self, settings: Mapping[str, Any]) -> RunSpec:
        """Returns a resolved draft that ends after the answer tokens of all members' steps."""
        facts, workload = self.without_end.data, self.workload
        assert facts
        examples = len(self.precisions) * workload.steps * workload.batch_size
        end = {"tokens": round(examples * facts.num_targets / facts.num_examples)}
        return with_settings(self._tree | {"end": end}, settings)

    @cached_property
    def without_end(self) -> Built:
        """A run that tells the sizes of the data and the adapter."""
        return _build(with_settings(self._tree, {}), self.scratch / "sizes")

    @cached_property
    def _tree(self) -> dict[str, Any]:
        """What `p2pdiloco new` writes, with the workload's batch size and seed."""
        draft = pretrained_draft("worth", self.workload.model, self._split(), AdapterSpec(), None)
        tree = draft.model_dump(exclude_unset=True)
        tree["inner"]["batch_size"] = self.workload.batch_size
        return tree | {"seed": self.workload.seed}

    def _split(self) -> DataSpec:
        tokenizer = AutoTokenizer.from_pretrained(self.workload.model)
        lines = self.data.read_text().splitlines()
        texts = [f"{row['question']}\n{row['answer']}" for row in map(json.loads, lines)]
        lengths = [len(tokens) for tokens in tokenizer(texts).input_ids]
        shortest = sorted(range(len(lines)), key=lengths.__getitem__)[: self.workload.problems]
        rows = [f"{lines[i]}\n" for i in sorted(shortest)]
        train, held_out = self.scratch / "train.jsonl", self.scratch / "held-out.jsonl"
        train.write_text("".join(rows[NUM_HELD_OUT:]))
        held_out.write_text("".join(rows[:NUM_HELD_OUT]))
        return DataSpec(source="files", paths=(str(train),), eval_paths=(str(held_out),))


def payload_scale(spec: RunSpec) -> float:
    """Returns how many times larger the adapter is for which the links are meant."""
    assert spec.genesis and spec.adapter
    return REAL_VALUES / spec.genesis.num_parameters * spec.adapter.rank / AdapterSpec().rank


def loss_of(
    spec: RunSpec, directory: Path, anchors: Sequence[Vector], base: Precision = "float32"
) -> float:
    """Returns the held-out nats per answer token of the run's model with these weights."""
    task = _task(spec, directory)
    set_weights(model := task.model(base), spec, anchors)
    return _loss(task, model)


def _build(draft: RunSpec, directory: Path) -> Built:
    directory.mkdir()
    return build_run(Inputs(draft, Path()), directory, is_kept=False)


def _task(spec: RunSpec, directory: Path) -> TextTask:
    task = open_task(spec, RunFiles.in_directory(directory))
    assert isinstance(task, TextTask)
    return task


def _trainer(spec: RunSpec, directory: Path, name: str, precision: Precision) -> InnerLoop:
    task = _task(spec, directory)
    return task.trainer(task.model(precision), name, "cpu", whole_updates(spec, precision))


def _loss(task: TextTask, model: PreTrainedModel) -> float:
    examples = list(task.held_out)
    return round(total_loss(model, examples) / sum(each.num_targets for each in examples), 4)
