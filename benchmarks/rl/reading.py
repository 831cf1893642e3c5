"""Does a swarm learn a task that needs the prompt, and at what cost beside `trl.GRPOTrainer`?

    python -m benchmarks.rl.reading [swarm] [trl] [--steps 8] [--seed 0]

The run is that of `p2pdiloco demo --task rl`, on two real daemons. TRL gets the same prompts,
reward file and settings, and one thread. Core-seconds run from the end of the first step to the end
of the last, and include every process of the swarm: workers, learners, daemons and the first peer.
Both final models answer the same new questions with `transformers` generate, at temperature 1.
"""

import argparse
import tempfile
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.harness.reporting import RESULTS, read_json, table, write
from benchmarks.harness.swarm import running_swarm
from benchmarks.rl import grpo_baseline, two_nodes
from benchmarks.rl.two_nodes import Trained
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import RunSpec
from p2pdiloco.tasks.rl.rules import rl_of
from p2pdiloco_daemon.demo import reading
from p2pdiloco_daemon.demo.reading_rewards import names_the_color

OUTPUT = RESULTS / "rl_reading"
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
NUM_QUESTIONS, QUESTIONS_AT_ONCE = 128, 32
QUESTION_SEED = 1

Result = dict[str, Any]


def swarm_arm(spec: RunSpec, num_steps: int) -> Result:
    with running_swarm(spec, reading.write_reading_task) as swarm:
        return _result(spec, two_nodes.train(swarm, num_steps)) | {"spec": swarm.first.spec}


def trl_arm(spec: RunSpec, num_steps: int) -> Result:
    with tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-") as folder:
        reading.write_reading_task(Path(folder))
        code, prompts = Path(folder, reading.CODE_FILE), Path(folder, reading.PROMPTS_FILE)
        return _result(spec, grpo_baseline.train(with_defaults(spec), code, prompts, num_steps))


def _result(spec: RunSpec, trained: Trained) -> Result:
    return trained.figures(spec) | {"unseen": _unseen_reward(spec, trained.model)}


@torch.inference_mode()
def _unseen_reward(spec: RunSpec, model: Any) -> float:
    tokenizer: Any = AutoTokenizer.from_pretrained(MODEL, padding_side="left")
    rows: list[Any] = list(reading.questions(NUM_QUESTIONS, QUESTION_SEED))
    torch.manual_seed(0)
    texts = []
    for first in range(0, len(rows), QUESTIONS_AT_ONCE):
        prompts = [row["prompt"] for row in rows[first : first + QUESTIONS_AT_ONCE]]
        inputs = tokenizer.apply_chat_template(
            prompts, add_generation_prompt=True, padding=True, return_tensors="pt"
        )
        limit = rl_of(spec).answer_tokens_max
        tokens = model.eval().generate(**inputs, max_new_tokens=limit, do_sample=True, top_k=0)
        texts += tokenizer.batch_decode(tokens[:, inputs.input_ids.shape[1] :], True)
    completions = [[{"role": "assistant", "content": text}] for text in texts]
    return fmean(names_the_color(completions, [row["color"] for row in rows]))


def report(results: dict[str, Result]) -> str:
    rows = [
        ("the best policy that ignores the prompt", "", f"{reading.BLIND_REWARD:.2f}", "", ""),
        ("any color of the prompt", "", f"{reading.COPYING_REWARD:.2f}", "", ""),
        ("the checkpoint", 0, f"{results['start']['unseen']:.2f}", "", ""),
    ]
    for name, each in sorted(results.items()):
        if name != "start":
            curve = " ".join(f"{reward:.2f}" for reward in each["rewards"])
            speed = f"{each['samples_per_core_s']:.2f}"
            rows.append((name, each["samples"], f"{each['unseen']:.2f}", speed, curve))
    unseen = f"reward on {NUM_QUESTIONS} new questions"
    columns = ("policy", "samples", unseen, "samples per core-second", "training reward by step")
    return f"# Learning to read\n\n{table(columns, rows)}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("arms", nargs="*", metavar="swarm | trl", default=["swarm", "trl"])
    parser.add_argument("--steps", type=int, default=8)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--output", type=Path, default=OUTPUT)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    spec = reading.reading_draft(MODEL).model_copy(update={"seed": arguments.seed})
    measures = {
        "swarm": lambda: swarm_arm(spec, arguments.steps),
        "trl": lambda: trl_arm(spec, arguments.steps),
    }
    for arm in arguments.arms:
        part = f"{arm}, seed {arguments.seed}"
        found = {part: measures[arm]()}
        settings = {"spec": found[part].pop("spec", spec), "steps": arguments.steps}
        if "start" not in read_json(arguments.output):
            model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
            found["start"] = {"unseen": _unseen_reward(spec, model)}
        results = read_json(arguments.output) | found
        write(arguments.output, results, report(results), settings, part)


if __name__ == "__main__":
    main()
