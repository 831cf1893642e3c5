"""Which settings suit a pretrained model: the sweep behind `p2pdiloco.recipes`.

    python -m benchmarks.finetuning.sweep gsm8k-train.jsonl

Real learners in one process, merged by RDA without delay. Each finished cell is kept, so the
command can be interrupted and goes on; remove the results to measure anew.
"""

import argparse
import json
from dataclasses import astuple, dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import torch

from benchmarks.harness.reporting import RESULTS, table, write
from p2pdiloco.learn.local_model import LocalModel
from p2pdiloco.models.fit import Fit
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.recipes import fine_tuning, with_defaults
from p2pdiloco.spec import AdapterSpec, DataSpec, OuterSpec, RunSpec, SyncSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks import open_task
from p2pdiloco_daemon.cli.demo import CHAT_MODEL
from p2pdiloco_daemon.preflight.build import build_run
from p2pdiloco_daemon.preflight.inputs import Inputs
from p2pdiloco_daemon.storage.genesis_states import genesis_anchors
from p2pdiloco_daemon.storage.replica import Replica, genesis, replica_of
from p2pdiloco_daemon.system.libraries import quiet_libraries

OUTPUT = RESULTS / "finetune_sweep"
ADAPTERS = {"LoRA": AdapterSpec(), "LoRA, A frozen": AdapterSpec(freeze_a=True), "all": None}


@dataclass(frozen=True, slots=True)
class Cell:
    trained: str
    learning_rate: float
    steps: int = 24
    members: int = 1
    outer: tuple[float, float] | None = None
    """Learning rate and momentum."""


UNTRAINED = Cell("LoRA", 1e-3, steps=0)
CELLS = (
    UNTRAINED,
    *(Cell("LoRA", rate) for rate in (3e-4, 1e-3, 3e-3)),
    Cell("LoRA", 1e-3, members=3, outer=(1.0, 0.0)),
    *(Cell("all", rate) for rate in (3e-5, 1e-4, 3e-4)),
    Cell("LoRA, A frozen", 1e-3, members=3, outer=(1.0, 0.0)),
)


def measure(cell: Cell, model: str, data: Path, directory: Path) -> float:
    """Held-out nats per token of the answers."""
    spec = build_run(Inputs(_draft(cell, model, data), Path()), directory, is_kept=False).spec
    task = open_task(spec, RunFiles.in_directory(directory))
    anchors, replica = genesis_anchors(directory, spec), replica_of(spec, fragments_of(spec))
    fit = Fit("float32", 1)
    learners = [task.trainer(task.model(), str(m), "cpu", fit) for m in range(cell.members)]
    for learner in learners:
        set_weights(learner.model, spec, anchors)
    for p, anchor in enumerate(anchors if cell.outer else ()):
        replica.put(genesis(p, anchor, spec.stores_momentum))
    for step in range(1, cell.steps + 1):
        for learner in learners:
            learner.step()
        if cell.outer and step % spec.sync.inner_steps == 0:
            _merge(replica, learners, step // spec.sync.inner_steps)
    score = task.score(learners[0].model, thorough=True)
    assert score
    return score.nats_per_token


def _draft(cell: Cell, model: str, data: Path) -> RunSpec:
    files = DataSpec(source="files", paths=(str(data),))
    draft = with_defaults(fine_tuning("sweep", model, files, ADAPTERS[cell.trained]))
    rate, momentum = cell.outer or (1.0, 0.0)
    inner = draft.inner.model_copy(update={"learning_rate": cell.learning_rate})
    outer = OuterSpec(learning_rate=rate, momentum=momentum)
    sync = SyncSpec(inner_steps=6 if draft.adapter else 12, adaptive=True)
    return draft.model_copy(update={"inner": inner, "outer": outer, "sync": sync})


def _merge(replica: Replica, learners: list[LocalModel], version: int) -> None:
    for fragment in replica.fragments:
        p, local, parts = fragment.index, np.empty(fragment.size, np.float32), []
        for learner in learners:
            learner.read_fragment(p, local)
            sent = replica.encode_outer_gradient(p, version - 1, local)
            weight = learner.tokens[p] ** 2 / learner.steps[p]
            parts.append((replica.decode_contribution(p, sent), weight))
        state = replica.apply(p, version, replica.merge(p, parts))
        replica.put(state)
        for learner in learners:
            learner.overwrite_fragment(p, state.anchor.copy())


def report(losses: dict[str, float]) -> str:
    start = losses[repr(UNTRAINED)]
    rows = [
        [*(value or "" for value in astuple(cell)), f"{loss:.3f}", f"{loss / start:.3f}"]
        for cell in CELLS[1:]
        if (loss := losses.get(repr(cell)))
    ]
    columns = ["trained", "rate", "steps", "members", "outer", "loss", f"of the start, {start:.3f}"]
    return table(columns, rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path)
    parser.add_argument("--model", default=CHAT_MODEL)
    arguments = parser.parse_args()
    quiet_libraries()
    torch.set_num_threads(1)
    kept = OUTPUT.with_suffix(".json")
    losses = json.loads(kept.read_text()) if kept.exists() else {}
    for cell in CELLS:
        if repr(cell) not in losses:
            with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as scratch:
                losses[repr(cell)] = measure(cell, arguments.model, arguments.data, Path(scratch))
        write(OUTPUT, losses, report(losses))


if __name__ == "__main__":
    main()
