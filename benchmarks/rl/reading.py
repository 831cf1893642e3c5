"""Does a swarm learn a task that needs the prompt, and at what cost beside `trl.GRPOTrainer`?

    python -m benchmarks.rl.reading [swarm] [trl] [--steps 8] [--seed 0]

The run is that of `p2pdiloco demo --task rl`, on two real daemons. TRL gets the same prompts,
reward file and settings, and one thread. Core-seconds run from the end of the first step to the end
of the last, and include every process of the swarm: workers, learners, daemons and the first peer.
Both final models answer the same new questions with `transformers` generate, at temperature 1.
"""

import argparse
import tempfile
import time
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from statistics import fmean
from typing import Any

import psutil
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.harness.reporting import RESULTS, machine, read_json, table, write
from benchmarks.harness.swarm import Swarm, running_swarm
from benchmarks.rl import grpo_baseline
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles, sha256_of
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.rl.rules import rl_of
from p2pdiloco_daemon.demo import reading
from p2pdiloco_daemon.demo.reading_rewards import names_the_color
from p2pdiloco_daemon.export.checkpoint import newest_states
from p2pdiloco_daemon.preflight.signing import read_signed_spec

OUTPUT = RESULTS / "rl_reading"
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
NODES = ("node-1", "node-2")
NUM_QUESTIONS, QUESTIONS_AT_ONCE = 128, 32
QUESTION_SEED = 1
POLL_S = 1.0
STEP_TIMEOUT_S = 600.0

Result = dict[str, Any]


def swarm_arm(spec: RunSpec, num_steps: int) -> Result:
    with running_swarm(spec, reading.write_reading_task) as swarm:
        consent = ("--allow-code", sha256_of(swarm.root / reading.CODE_FILE))
        for name in NODES:
            swarm.join(name, *consent)
        cpu_s, rewards = _watch(swarm, num_steps)
        swarm.leave()
        model, version = _model_of(swarm.root)
        signed = swarm.first.spec
    first, last = min(cpu_s), max(cpu_s)
    step_cpu_s = (cpu_s[last] - cpu_s[first]) / (last - first)
    return _result(spec, model, version, step_cpu_s, rewards) | {"spec": signed}


def trl_arm(spec: RunSpec, num_steps: int) -> Result:
    with tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-") as folder:
        reading.write_reading_task(Path(folder))
        model, seen = grpo_baseline.train(spec, Path(folder), names_the_color.__name__, num_steps)
    step_cpu_s = (seen.cpu_s[-1] - seen.cpu_s[spec.sync.inner_steps - 1]) / (num_steps - 1)
    return _result(spec, model, num_steps, step_cpu_s, seen.rewards)


def _watch(swarm: Swarm, num_steps: int) -> tuple[dict[int, float], list[float]]:
    """The CPU time at which each version appeared, and the mean reward of each step."""
    cpu_s: dict[int, float] = {}
    rewards: dict[int, dict[str, float]] = defaultdict(dict)
    deadline = time.monotonic() + num_steps * STEP_TIMEOUT_S
    while max(cpu_s, default=0) < num_steps:
        assert time.monotonic() < deadline, f"not within {STEP_TIMEOUT_S:.0f} s a step"
        time.sleep(POLL_S)
        for node in swarm.nodes.values():
            assert node.is_alive, node.words()
            if status := node.status():
                for step, reward in status["reward_curve"]:
                    rewards[step][node.name] = reward
                version = max((each["version"] for each in status["fragments"]), default=0)
                if version > max(cpu_s, default=0):
                    cpu_s[version] = _children_cpu_s()
                    print(f"version {version}, {cpu_s[version]:.0f} core-seconds", flush=True)
    return cpu_s, [fmean(rewards[step].values()) for step in sorted(rewards)]


def _children_cpu_s() -> float:
    total = 0.0
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            total += sum(process.cpu_times()[:4])
    return total


def _model_of(directory: Path) -> tuple[Any, int]:
    signed = read_signed_spec(directory / "boot")
    assert signed
    spec = signed.spec
    states = (newest_states(spec, fragments_of(spec), directory / name)[0] for name in NODES)
    state = max(states, key=lambda each: each.version)
    model = open_task(spec, RunFiles.in_directory(directory / "boot")).model()
    set_weights(model, spec, [state.anchor])
    return model, state.version


def _result(
    spec: RunSpec, model: Any, num_steps: int, step_cpu_s: float, rewards: list[float]
) -> Result:
    per_step = rl_of(spec).num_groups * rl_of(spec).group_size
    return {
        "machine": machine(),
        "samples": num_steps * per_step,
        "samples_per_core_s": per_step / step_cpu_s,
        "rewards": rewards,
        "unseen": _unseen_reward(spec, model),
    }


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
