"""Peak memory of a step of 4,096 tokens with a vocabulary of 150,000. Needs Linux and 12 GB.

    python -m benchmarks.devices.step_memory [CASE ...]

Each case takes one step on the CPU twice, each time in a new process: with the logits whole, as
0.2.0 computed them, and in chunks. The step is one micro-batch, and every token is a target.

The figure is the process's peak less its size before the model was built. So it has the weights,
the optimizer and the activations, which a GPU would hold, and not the libraries.
"""

import argparse
import multiprocessing
import sys
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

import numpy as np
import numpy.typing as npt
import peft  # noqa: F401  # or its import would count as memory of the step
import torch
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedModel

from benchmarks.harness.reporting import RESULTS, read_json, table, write
from p2pdiloco.learn import cross_entropy
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.memory.fit import LOGIT_CHUNK_VALUES, Fit
from p2pdiloco.models.presets import build_model, parameter_shapes
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.spec import AdapterSpec, InnerSpec, ModelSpec
from p2pdiloco_daemon.cli.demo import CHAT_MODEL

OUTPUT = RESULTS / "step_memory"
ROWS, LENGTH, VOCABULARY = 8, 512, 150_000
CASES = {
    "tiny": ("the layers of `tiny`, trained in full, float32", Fit("float32", ROWS)),
    "lora": ("the layers of SmolLM2-135M, LoRA, bf16", Fit("bf16", ROWS)),
    "checkpointed": (
        "the layers of SmolLM2-135M, LoRA, bf16, checkpointing",
        Fit("bf16", ROWS, True),
    ),
}


@dataclass
class RandomTokens:
    cursor: int = 0

    def next_batch(self, batch_size: int) -> npt.NDArray[np.int64]:
        return np.random.default_rng(0).integers(VOCABULARY, size=(batch_size, LENGTH + 1))


def model_of(case: str) -> PreTrainedModel:
    torch.manual_seed(0)
    if case == "tiny":
        tiny: PreTrainedModel = build_model(ModelSpec(preset="tiny"), 0, LENGTH)
        tiny.config.vocab_size = VOCABULARY
        return AutoModelForCausalLM.from_config(tiny.config)
    config = AutoConfig.from_pretrained(CHAT_MODEL, vocab_size=VOCABULARY)
    model = AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    add_adapter(model, AdapterSpec(), 0)
    return model


def step(case: str, chunk_values: int) -> dict[str, float]:
    """For a process of its own."""
    before_mb = _status_mb("VmRSS")
    model, (_, fit) = model_of(case), CASES[case]
    fragments = plan_fragments(parameter_shapes(model), 1, ())
    loop = InnerLoop(model, RandomTokens(), InnerSpec(batch_size=ROWS), fragments, fit=fit)
    with patch.object(cross_entropy, "LOGIT_CHUNK_VALUES", chunk_values):
        loss = loop.step().loss
    assert loop.fit == fit, "the step ran out of memory"
    return {"peak_mb": round(_status_mb("VmHWM") - before_mb), "loss": round(loss, 4)}


def _status_mb(key: str) -> float:
    return int(Path("/proc/self/status").read_text().split(f"{key}:")[1].split()[0]) * 1024e-6


def measure(case: str) -> dict[str, dict[str, float]]:
    found = {}
    for way, chunk_values in {"whole": sys.maxsize, "chunks": LOGIT_CHUNK_VALUES}.items():
        with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as fresh:
            found[way] = fresh.submit(step, case, chunk_values).result()
    return found


def _row(whole: dict[str, float], chunks: dict[str, float]) -> list[object]:
    share = f"{chunks['peak_mb'] / whole['peak_mb']:.2f}"
    return [whole["peak_mb"], chunks["peak_mb"], share, f"{whole['loss']} / {chunks['loss']}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"of {', '.join(CASES)}")
    for case in parser.parse_args().cases or CASES:
        found = read_json(OUTPUT) | {case: measure(case)}
        rows = [[CASES[name][0], *_row(**ways)] for name, ways in found.items()]
        columns = ["model", "peak MB, whole logits", "in chunks", "share", "loss, whole / chunks"]
        sizes = {"rows": ROWS, "length": LENGTH, "vocabulary": VOCABULARY}
        settings = sizes | {"fit": CASES[case][1], "chunk_values": LOGIT_CHUNK_VALUES}
        write(OUTPUT, found, table(columns, rows), settings, part=case)


if __name__ == "__main__":
    main()
