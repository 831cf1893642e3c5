"""What does a real model's loss pay for 4 bits, and for quantizing their scales too?

    python -m benchmarks.finetuning.double_quantization gsm8k-test.jsonl

SmolLM2-1.7B-Instruct is loaded as a learner loads it, on the CPU, and scored on the answers to the
shortest problems. Nothing is trained. The arms are compared problem by problem.
"""

import argparse
import json
from pathlib import Path

import numpy as np
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.harness.reporting import RESULTS, table, write
from p2pdiloco.data.records import Example
from p2pdiloco.learn.evaluate import example_losses
from p2pdiloco.learn.paired_losses import ExampleLoss, mean_loss, paired_difference
from p2pdiloco.models.checkpoint import load_config, load_weights
from p2pdiloco.models.memory.fit import Precision
from p2pdiloco_daemon.system.libraries import quiet_libraries

OUTPUT = RESULTS / "double_quantization"
MODEL = "HuggingFaceTB/SmolLM2-1.7B-Instruct"
NUM_PROBLEMS = 32
ARMS: dict[str, tuple[Precision, bool]] = {
    "unquantized": ("float32", False),
    "4 bits": ("4bit", False),
    "4 bits with double quantization": ("4bit", True),
}
"""The precision of the base, and whether its scales are quantized."""


def shortest_problems(data: Path) -> list[Example]:
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    examples = []
    for row in map(json.loads, data.read_text("utf-8").splitlines()):
        question = [{"role": "user", "content": row["question"]}]
        prompt = tokenizer.apply_chat_template(question, add_generation_prompt=True)["input_ids"]
        tokens = np.array(prompt + tokenizer.encode(row["answer"], add_special_tokens=False))
        examples.append(Example(tokens, np.arange(len(tokens)) >= len(prompt)))
    return sorted(examples, key=lambda each: len(each.tokens))[:NUM_PROBLEMS]


def measure(arm: str, examples: list[Example]) -> list[ExampleLoss]:
    precision, quantizes_scales = ARMS[arm]
    config = load_config(MODEL)
    model = load_weights(
        AutoModelForCausalLM,
        MODEL,
        config,
        precision,
        "cpu",
        print,
        quantizes_scales=quantizes_scales,
    )
    return example_losses(model, examples)


def report(found: dict[str, list[ExampleLoss]]) -> str:
    rows = []
    above: list[ExampleLoss] = []
    for arm, losses in found.items():
        change = paired_difference(losses, above)
        words = f"{change.mean:+.4f} ± {change.standard_error:.4f}" if change else ""
        rows.append([arm, f"{mean_loss(losses):.4f}", words])
        above = losses
    return table(["base", "loss, nats", "against the row above, and its standard error"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path)
    parser.add_argument("--output", type=Path, default=OUTPUT)
    arguments = parser.parse_args()
    quiet_libraries()
    examples = shortest_problems(arguments.data)
    found = {arm: measure(arm, examples) for arm in ARMS}
    write(arguments.output, found, report(found), {"model": MODEL, "problems": NUM_PROBLEMS})


if __name__ == "__main__":
    main()
