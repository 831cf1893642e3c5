"""How many machines are three members worth when they fine-tune with LoRA, at 5 Mbit/s?

    python -m benchmarks.finetuning.worth gsm8k-train.jsonl --steps 24 --tokens-per-s 100

The swarm is that of `benchmarks.worth`, with the settings that `new` writes and an end. The ladder
is `trl.SFTTrainer` with the same rate and its linear decay, for as many steps as one member has the
time for, and as three have. It is not tuned further.

The defaults are three epochs at the pace of a card, which take two cores about a day.
"""

import argparse
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch

from benchmarks.convergence.worth_cells import FIRST_PEER_MBIT_S
from benchmarks.convergence.worth_runs import FIRST_PEER, until_the_end
from benchmarks.finetuning.sft_baseline import held_out_loss, sft_trainer
from benchmarks.harness.reporting import RESULTS, table, write
from benchmarks.harness.virtual_swarm import Member, VirtualSwarm
from benchmarks.worth import worth_of
from p2pdiloco.data.shards import Shard
from p2pdiloco.models.fit import Fit
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.recipes import fine_tuning, with_defaults
from p2pdiloco.spec import AdapterSpec, DataSpec, RunSpec
from p2pdiloco.spec.files import HELD_OUT_SHARD, RunFiles
from p2pdiloco.tasks import open_task
from p2pdiloco_daemon.cli.demo import CHAT_MODEL
from p2pdiloco_daemon.preflight.build import build_run
from p2pdiloco_daemon.preflight.inputs import Inputs
from p2pdiloco_daemon.storage.genesis_states import genesis_anchors
from p2pdiloco_daemon.system.libraries import quiet_libraries

MEMBERS = ("a", "b", "c")
UPLINK_MBIT_S = 5.0
FIT = Fit("float32", 1)


def swarm(spec: RunSpec, first: Path, steps: int, tokens_per_s: float) -> dict[str, Any]:
    """A step takes the time of a batch of the mean length."""
    files, batch_size = RunFiles.in_directory(first), spec.inner.batch_size
    examples = list(Shard(files.data / HELD_OUT_SHARD))
    step_s = batch_size * float(np.mean([len(each.tokens) for each in examples])) / tokens_per_s
    targets = len(MEMBERS) * steps * batch_size * np.mean([each.num_targets for each in examples])
    end = {"tokens": round(targets)}
    spec = RunSpec.model_validate(spec.model_dump(exclude_unset=True) | {"end": end})
    tasks = {name: open_task(spec, files) for name in MEMBERS}
    trainers = {name: task.trainer(task.model(), name, "cpu", FIT) for name, task in tasks.items()}
    nodes = VirtualSwarm(first.parent / "members", spec, genesis_anchors(first, spec))
    model = trainers[MEMBERS[0]].model

    async def scenario() -> dict[str, Any]:
        nodes.start(
            *(Member(n, t, step_s, uplink_mbit_s=UPLINK_MBIT_S) for n, t in trainers.items()),
            Member(FIRST_PEER, None, uplink_mbit_s=FIRST_PEER_MBIT_S),
        )
        facts = await until_the_end(nodes, MEMBERS[0], steps * step_s)
        set_weights(model, spec, nodes.anchors(MEMBERS[0]))
        return facts

    facts = nodes.play(scenario) | {"steps": [each.num_steps for each in trainers.values()]}
    return {"loss": round(held_out_loss(model.eval(), first), 4), **facts}


def rung(spec: RunSpec, first: Path, steps: int) -> float:
    trainer = sft_trainer(spec, first, "baseline", steps, FIT, schedule="linear")
    trainer.train()
    return round(held_out_loss(trainer.model.eval(), first), 4)


def report(found: dict[str, Any]) -> str:
    run, ladder = found["swarm"], found["ladder"]
    rows = [(f"SFTTrainer, {k * found['steps']} steps", loss, k) for k, loss in ladder.items()]
    rows.append((f"the swarm, steps {run['steps']}", run["loss"], f"{worth_of(run, ladder):.1f}"))
    return (
        f"{table(('model', 'held-out nats per answer token', 'worth'), rows)}\n\n"
        f"Members train {found['tokens_per_s']:,.0f} tokens/s. The swarm took "
        f"{run['time_share']:.2f} times the time of {found['steps']} steps, and made "
        f"{run['merges']} merges."
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path)
    parser.add_argument("--steps", type=int, default=1850, help="of each member")
    parser.add_argument("--tokens-per-s", type=float, default=80_000, help="of each member")
    arguments = parser.parse_args()
    quiet_libraries()
    torch.set_num_threads(1)
    data = DataSpec(source="files", paths=(str(arguments.data),))
    draft = with_defaults(fine_tuning("worth", CHAT_MODEL, data, AdapterSpec()))
    found = {"steps": arguments.steps, "tokens_per_s": arguments.tokens_per_s}
    with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as scratch:
        (first := Path(scratch) / "first").mkdir()
        spec = build_run(Inputs(draft, Path()), first, is_kept=False).spec
        found["swarm"] = swarm(spec, first, arguments.steps, arguments.tokens_per_s)
        print(found, flush=True)
        found["ladder"] = {k: rung(spec, first, k * arguments.steps) for k in (1, len(MEMBERS))}
    write(RESULTS / "finetune_worth", found, report(found), {"spec": spec, "options": arguments})


if __name__ == "__main__":
    main()
