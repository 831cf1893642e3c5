"""Do two members, with default settings, learn preferences as well as one tuned `DPOTrainer`?

    python -m benchmarks.finetuning.preferences train.csv test.csv --swarm --trl 2e-4 6e-4 2e-3

A pair is a question of BANKING77 (PolyAI, CC BY 4.0) with its label, and with another label drawn
at random. SmolLM2-135M-Instruct makes one epoch of 385 pairs of the training set, and is tested on
616 of the test set. All arms have a base in bf16, an adapter of the same shape, and beta 0.1.

The preference accuracy is TRL's: the share of pairs whose right label has gained more on the
untrained model than the wrong one. "Likelier" is the share in which it has the higher probability.

The swarm has the spec that `p2pdiloco new` writes, and two equal members at 20 Mbit/s. It is
simulated: the virtual clock charges what an update is measured to cost here. The rate of
`DPOTrainer` is tuned on the test pairs, which favours it.
"""

import argparse
import csv
import json
import random
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor
from torch.nn.functional import logsigmoid
from transformers import PreTrainedModel

from benchmarks.convergence.worth_runs import with_settings
from benchmarks.finetuning.update_cost import charging, measured_cost, whole_updates
from benchmarks.harness.convergence.adapter_cell import BATCH_SIZE, AdapterCell
from benchmarks.harness.convergence.adapter_swarm import play
from benchmarks.harness.finetuning.dpo_baseline import dpo_trainer
from benchmarks.harness.reporting import RESULTS, commit, read_json, table, write
from p2pdiloco.data.records import Example
from p2pdiloco.data.tokenizing.validation import Validation
from p2pdiloco.learn.evaluate import in_pieces
from p2pdiloco.models.adapters import without_adapter
from p2pdiloco.models.memory.fit import Fit
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.recipes.drafts import for_task
from p2pdiloco.spec import AdapterSpec, DataSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks.dpo import DpoTask
from p2pdiloco_daemon.cli.demo import CHAT_MODEL
from p2pdiloco_daemon.owner.drafting.drafts import pretrained_draft
from p2pdiloco_daemon.owner.preflight.build import build_run
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.storage.genesis_states import genesis_anchors
from p2pdiloco_daemon.system.libraries import quiet_libraries

TRAIN_STRIDE, TEST_STRIDE = 26, 5
SYSTEM = "Classify"
ATTENTION = "eager"
"""On a CPU, the fused backward pass is slow in bf16."""

Arm = tuple[str, PreTrainedModel, dict[str, Any]]
FIT = Fit("bf16", BATCH_SIZE)


def write_pairs(table_path: Path, stride: int, path: Path) -> list[dict[str, object]]:
    """Writes every so many rows in TRL's conversational format, and returns them."""
    with table_path.open(newline="") as file:
        rows = list(csv.DictReader(file))
    labels, draws = {row["category"] for row in rows}, random.Random(0)
    pairs: list[dict[str, object]] = [
        {
            "prompt": _turns(system=SYSTEM, user=row["text"]),
            "chosen": _turns(assistant=row["category"]),
            "rejected": _turns(assistant=draws.choice(sorted(labels - {row["category"]}))),
        }
        for row in rows[::stride]
    ]
    path.write_text("".join(f"{json.dumps(pair)}\n" for pair in pairs))
    return pairs


def report(stored: Mapping[str, Any]) -> str:
    rows = [
        (name, a["pairs"], a["loss"], f"{a['accuracy']:.1%}", f"{a['likelier']:.1%}", a["commit"])
        for name, a in sorted(stored.items())
    ]
    header = ("arm", "pairs", "test loss", "preference accuracy", "likelier", "commit")
    return table(header, [*rows, ("chance", "", "", "50.0%", "50.0%", "")])


def _turns(**texts: str) -> list[dict[str, str]]:
    return [{"role": role, "content": text} for role, text in texts.items()]


def _log_odds(task: DpoTask, model: PreTrainedModel, pairs: Sequence[Example]) -> Tensor:
    model.set_attn_implementation(ATTENTION)
    objective, rows = task.objective(model), [[pair] for pair in pairs]
    with torch.autocast("cpu", torch.bfloat16):
        odds = in_pieces(model, lambda at: objective.log_odds(rows[at])[0], len(rows), BATCH_SIZE)
    return torch.cat(odds)


def _swarm(task: DpoTask, num_pairs: int) -> Arm:
    spec = task.spec
    fit = whole_updates(spec, FIT.precision)
    cost = measured_cost(task.trainer(task.model(fit.precision), "timed", "cpu", fit))
    pair = AdapterCell(speeds=(1.0, 1.0), steps=round(num_pairs / BATCH_SIZE / 2))
    trainers = [task.trainer(task.model(fit.precision), f"m{i}", "cpu", fit) for i in range(2)]
    set_weights(model := trainers[0].model, spec, genesis_anchors(task.files.root.parent, spec))
    facts, anchors = play(charging(pair, spec, cost), spec, trainers, 1.0)
    set_weights(model, spec, anchors)
    facts["pairs"] = spec.inner.step_examples * sum(each.num_steps for each in trainers)
    facts["cost"] = asdict(cost)
    return f"two members, seed {spec.seed}", model, facts


def _trl(task: DpoTask, rows: list[dict[str, object]], rate: float) -> Arm:
    trainer = dpo_trainer(
        task,
        rows,
        torch.bfloat16,
        num_train_epochs=1,
        learning_rate=rate,
        per_device_train_batch_size=BATCH_SIZE,
        warmup_steps=task.spec.inner.warmup_steps,
    )
    trainer.model.set_attn_implementation(ATTENTION)
    # As on a GPU, the head then scores only the answers.
    with patch("trl.trainer.utils._use_triton", return_value=True):
        trainer.train()
    name = f"DPOTrainer, rate {rate:g}, seed {task.spec.seed}"
    return name, trainer.model.get_base_model(), {"pairs": len(rows)}


def _arms(
    options: argparse.Namespace, task: DpoTask, rows: list[dict[str, object]]
) -> Iterator[Arm]:
    with without_adapter(model := task.model(FIT.precision)):
        yield "untrained", model, {"pairs": 0}
    if options.swarm:
        yield _swarm(task, len(rows))
    yield from (_trl(task, rows, rate) for rate in options.trl)


def _measure(options: argparse.Namespace, scratch: Path) -> None:
    train, test, stamp = scratch / "train.jsonl", scratch / "test.jsonl", {"commit": commit()}
    rows = write_pairs(options.train, TRAIN_STRIDE, train)
    write_pairs(options.test, TEST_STRIDE, test)
    data = DataSpec(source="files", paths=(train.name,), eval_paths=(test.name,))
    draft = for_task(pretrained_draft("pairs", options.model, data, AdapterSpec(), None), "dpo")
    tree = draft.model_dump(exclude_unset=True) | {"seed": options.seed, "end": {"epochs": 1}}
    spec = build_run(Inputs(with_settings(tree, {}), scratch), scratch, is_kept=False).spec
    task = DpoTask(spec, RunFiles.in_directory(scratch))
    examples = Validation(draft.data, scratch).examples("pairs", task.tokenizer)
    pairs, path = sorted(examples, key=lambda e: len(e.tokens)), options.output / "preferences"
    odds = {}
    for name, model, facts in _arms(options, task, rows):
        odds[name] = _log_odds(task, model, pairs)
        margins = spec.inner.dpo_beta * (odds[name] - odds["untrained"])
        values = {
            "loss": -logsigmoid(margins),
            "accuracy": (1 + margins.sign()) / 2,
            "likelier": (1 + odds[name].sign()) / 2,
        }
        means = {key: round(each.mean().item(), 4) for key, each in values.items()}
        stored = read_json(path) | {name: facts | means | {"tested": len(pairs)} | stamp}
        write(path, stored, report(stored), {"spec": spec}, name)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("train", type=Path)
    parser.add_argument("test", type=Path)
    parser.add_argument("--swarm", action="store_true")
    parser.add_argument("--trl", nargs="+", type=float, default=[], metavar="RATE")
    parser.add_argument("--model", default=CHAT_MODEL)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--output", type=Path, default=RESULTS, metavar="DIR", help="for results")
    options = parser.parse_args()
    quiet_libraries()
    torch.set_num_threads(1)
    with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as scratch:
        _measure(options, Path(scratch))


if __name__ == "__main__":
    main()
