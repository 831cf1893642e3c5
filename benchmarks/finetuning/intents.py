"""Do four members, with default settings, learn a real task as well as one tuned `SFTTrainer`?

    python -m benchmarks.finetuning.intents train.csv test.csv --sft 2e-3 4
    python -m benchmarks.finetuning.intents train.csv test.csv --cell qlora-unequal

SmolLM2-135M-Instruct learns to name the intent of a question to a bank, in one epoch of every fifth
row of BANKING77's training set (PolyAI, CC BY 4.0): 2,001 rows. It is tested on every fourth row of
the test set: 770 rows, ten of each intent. An answer is right if greedy decoding gives the label
and then ends. All arms have the same examples and an adapter of the same shape. The base is in
bf16, or with `--float32` in the type that a CPU without bf16 computes three times as fast.

A swarm is simulated. It has the spec that `p2pdiloco new` writes, and the relative speeds and the
uplinks of a cell of `benchmarks.worth`. The virtual clock charges its fastest member what an update
is measured to cost here, and the links the adapter's own bytes. Merges cost no processor time. Its
time runs from the first step until a member has the final model.
A command runs one arm, and stores it. To tune `SFTTrainer`, run it with several settings.
"""

import argparse
import csv
import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from itertools import groupby
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch
from torch.nn.functional import cross_entropy

from benchmarks.convergence.adapter_cells import ADAPTER_CELLS
from benchmarks.convergence.worth_runs import with_settings
from benchmarks.finetuning.sft_baseline import epoch_trainer
from benchmarks.finetuning.update_cost import charging, measured_cost, whole_updates
from benchmarks.harness.convergence.adapter_cell import BATCH_SIZE, AdapterCell
from benchmarks.harness.convergence.adapter_swarm import play
from benchmarks.harness.reporting import RESULTS, commit, read_json, table, write
from p2pdiloco.data.records import Example
from p2pdiloco.data.tokenizing.validation import Validation
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.models.memory.fit import Precision
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.spec import AdapterSpec, DataSpec, RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks.chat import ChatTask
from p2pdiloco_daemon.cli.demo import CHAT_MODEL
from p2pdiloco_daemon.owner.drafting.drafts import pretrained_draft
from p2pdiloco_daemon.owner.preflight.build import build_run
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.storage.genesis_states import genesis_anchors
from p2pdiloco_daemon.system.libraries import quiet_libraries

TRAIN_STRIDE, TEST_STRIDE, NUM_INTENTS = 5, 4, 77
SYSTEM = "Classify"
ATTENTION = "eager"
"""On a CPU, the fused backward pass is slow in bf16."""


def write_chats(table_path: Path, stride: int, path: Path) -> int:
    """Writes every so many rows as chats, and returns their number."""
    with table_path.open(newline="") as file:
        rows = list(csv.DictReader(file))[::stride]
    with path.open("w") as file:
        for row in rows:
            turns = {"system": SYSTEM, "user": row["text"], "assistant": row["category"]}
            messages = [{"role": role, "content": text} for role, text in turns.items()]
            print(json.dumps({"messages": messages}), file=file)
    return len(rows)


@torch.no_grad()
def score(model: torch.nn.Module, examples: Sequence[Example]) -> dict[str, Any]:
    """Greedy decoding gives an answer just if each of its tokens is the likeliest in its place."""
    model.eval()
    nats, num_right = 0.0, 0
    by_length = sorted(examples, key=lambda each: len(each.tokens))
    for batch in (list(group) for _, group in groupby(by_length, lambda each: len(each.tokens))):
        tokens = torch.tensor(np.stack([each.tokens for each in batch])).long()
        is_target = torch.tensor(np.stack([each.is_target[1:] for each in batch]))
        places = is_target.any(0).nonzero()[:, 0]
        logits = model(tokens[:, :-1], logits_to_keep=places, use_cache=False).logits
        targets, counts = tokens[:, places + 1], is_target[:, places]
        nats += float(cross_entropy(logits[counts].float(), targets[counts], reduction="sum"))
        num_right += int(((logits.argmax(-1) == targets) | ~counts).all(1).sum())
    loss = nats / sum(each.num_targets for each in examples)
    return {"loss": round(loss, 4), "right": num_right, "tested": len(examples)}


def report(stored: Mapping[str, Any]) -> str:
    rows = [
        (name, a.get("simulated_s", ""), a["loss"], accuracy, a["precision"], a["commit"])
        for name, a in sorted(stored.items())
        for accuracy in [f"{a['right'] / a['tested']:.1%}"]
    ]
    chance = ("chance", "", "", f"{1 / NUM_INTENTS:.1%}", "", "")
    columns = ("arm", "simulated seconds", "test loss", "accuracy", "base", "commit")
    return table(columns, [*rows, chance])


def _swarm(
    spec: RunSpec, run: Path, precision: Precision, cell: AdapterCell, num_rows: int
) -> dict[str, Any]:
    def trainer_of(name: str) -> InnerLoop:
        task = ChatTask(spec, RunFiles.in_directory(run))
        return task.trainer(task.model(precision), name, "cpu", whole_updates(spec, precision))

    cost = measured_cost(trainer_of("timed"))
    trainers = [trainer_of(f"m{i}") for i in range(len(cell.speeds))]
    set_weights(model := trainers[0].model, spec, genesis_anchors(run, spec))
    cell = replace(charging(cell, spec, cost), steps=round(num_rows / BATCH_SIZE / cell.limit))
    facts, anchors = play(cell, spec, trainers, payload_scale=1.0)
    set_weights(model, spec, anchors)
    facts |= {"simulated_s": round(facts["time_share"] * cell.run_s), "cost": asdict(cost)}
    return facts | score(model, _test_examples(spec, run))


def _sft(
    spec: RunSpec, run: Path, precision: Precision, rate: float, batch_size: float
) -> dict[str, Any]:
    trainer = epoch_trainer(spec, run, rate, int(batch_size), bf16=precision == "bf16")
    trainer.model.set_attn_implementation(ATTENTION)
    trainer.train()
    return score(trainer.model, _test_examples(spec, run))


def _test_examples(spec: RunSpec, run: Path) -> list[Example]:
    """Returns all of them, where the run's own held-out shard has a sample."""
    tokenizer = ChatTask(spec, RunFiles.in_directory(run)).tokenizer
    data = spec.data.model_copy(update={"eval_paths": (str(run.with_name("test.jsonl")),)})
    return list(Validation(data, Path()).examples("chat", tokenizer))


def _measure(options: argparse.Namespace, scratch: Path) -> tuple[RunSpec, dict[str, Any]]:
    train, test, run = scratch / "train.jsonl", scratch / "test.jsonl", scratch / "run"
    num_rows = write_chats(options.train, TRAIN_STRIDE, train)
    write_chats(options.test, TEST_STRIDE, test)
    data = DataSpec(source="files", paths=(str(train),), eval_paths=(str(test),))
    draft = pretrained_draft("intents", options.model, data, AdapterSpec(), None)
    tree = draft.model_dump(exclude_unset=True) | {"seed": options.seed, "end": {"epochs": 1}}
    cell = options.cell and ADAPTER_CELLS[options.cell]
    run.mkdir()
    inputs = Inputs(with_settings(tree, cell.settings if cell else {}), Path())
    spec = build_run(inputs, run, is_kept=False).spec
    if cell:
        return spec, _swarm(spec, run, options.precision, cell, num_rows)
    return spec, _sft(spec, run, options.precision, *options.sft)


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("train", type=Path)
    parser.add_argument("test", type=Path)
    arm = parser.add_mutually_exclusive_group(required=True)
    arm.add_argument("--cell", choices=ADAPTER_CELLS, metavar="NAME")
    arm.add_argument("--sft", nargs=2, type=float, metavar=("RATE", "BATCH"))
    parser.add_argument("--model", default=CHAT_MODEL)
    parser.add_argument(
        "--float32", dest="precision", action="store_const", const="float32", default="bf16"
    )
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--output", type=Path, default=RESULTS, metavar="DIR", help="for results")
    return parser.parse_args()


def main() -> None:
    options, stamp = _arguments(), {"commit": commit()}
    quiet_libraries()
    torch.set_num_threads(1)
    with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as scratch:
        spec, result = _measure(options, Path(scratch))
    arm = options.cell or "SFTTrainer, rate {:g}, batch {:g}".format(*options.sft)
    path, name = options.output / "intents", f"{arm}, seed {options.seed}"
    stored = read_json(path) | {name: result | {"precision": options.precision} | stamp}
    spec = spec.model_copy(update={"data": spec.data.model_copy(update={"eval_paths": ()})})
    write(path, stored, report(stored), {"spec": spec}, name)


if __name__ == "__main__":
    main()
