"""The operations of one decoding pass of Qwen3-8B with LoRA, on the null GPU.

    python -m benchmarks.harness.null_gpu --no-values 4060 \\
        python -m benchmarks.devices.decoding_pass

The host launches each operation by itself, so their number bounds how fast any card decodes. The
ordinary pass runs transformers' modules, as Qwen did in 0.8.0. The goal for the fused pass is 1,800
operations in 4 bits.

The model has Qwen3-8B's 36 layers and the default adapter, and is loaded as a node loads it. Its
layers are narrow, which changes no count of operations. Views and allocations are not counted. An
operation may launch several kernels, and bitsandbytes chooses its kernels by the width too.

The time is the least CPU time of a pass on the host. No kernel runs, and the driver takes no time.
"""

import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from transformers import PreTrainedModel

from benchmarks.harness.devices.real_sizes import write_zeros
from benchmarks.harness.null_gpu.counters import counting, num_operations
from benchmarks.harness.reporting import RESULTS, machine, table, write
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.frozen_base.frozen_ends import keep_embedding_on_host
from p2pdiloco.models.memory.fit import Precision
from p2pdiloco.models.sharing import with_own_weights
from p2pdiloco.rollout.cache import Rows
from p2pdiloco.rollout.fused_llama import Pass, fused_pass
from p2pdiloco.rollout.packed import Segment, forward, prepare
from p2pdiloco.spec import AdapterSpec
from p2pdiloco_daemon.system.libraries import quiet_libraries

NARROW = {
    "vocab_size": 256,
    "hidden_size": 128,
    "intermediate_size": 256,
    "num_attention_heads": 8,
    "num_key_value_heads": 2,
    "head_dim": 32,
}
PRECISIONS: tuple[Precision, ...] = ("4bit", "bf16")
BATCHES = {
    "1 row": [Segment(0, 100, [0])],
    "32 rows": [Segment(row, 100 + row, [0]) for row in range(32)],
    "32 rows with drafts": [Segment(row, 100 + row, [0] * (1 + row % 4)) for row in range(32)],
}
TIMINGS = 10
COLUMNS = ("base", "batch", "pass", "operations", "kernels", "ms on the host")


def policy_of(base: Path, precision: Precision) -> PreTrainedModel:
    """Returns the model of a rollout worker that shares its learner's base."""
    model = load_checkpoint(str(base), precision, "cuda")
    add_adapter(model, AdapterSpec(), seed=0)
    if precision == "4bit":
        keep_embedding_on_host(model)
    policy = with_own_weights(model, torch.bfloat16)
    prepare(policy)
    return policy


def step_of(model: PreTrainedModel, passing: Pass, segments: list[Segment]) -> Callable[[], object]:
    rows = Rows(model)
    rows.resize(len(segments), 192)
    return partial(passing, segments, rows, range(sum(len(each.tokens) for each in segments)))


@torch.inference_mode()
def kernels_and_ms(step: Callable[[], object]) -> tuple[int, float]:
    seconds = []
    for _ in range(TIMINGS):
        with counting() as counts:
            started = time.process_time()
            step()
            seconds.append(time.process_time() - started)
    return counts.num_launches, round(1000 * min(seconds), 1)


def measure(base: Path, precision: Precision) -> list[list[object]]:
    model = policy_of(base, precision)
    fused = fused_pass(model)
    assert fused is not None
    passes: dict[str, Pass] = {"ordinary": partial(forward, model), "fused": fused}
    rows: list[list[object]] = []
    for batch, segments in BATCHES.items():
        for name, passing in passes.items():
            step = step_of(model, passing, segments)
            rows.append([precision, batch, name, num_operations(step), *kernels_and_ms(step)])
    return rows


def main() -> None:
    quiet_libraries()
    with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as work:
        base = write_zeros(Path(work), "Qwen3-8B", **NARROW)
        rows = [row for precision in PRECISIONS for row in measure(base, precision)]
    result = {"machine": machine(), "columns": COLUMNS, "rows": rows}
    settings = {"narrow": NARROW, "adapter": AdapterSpec(), "card": torch.cuda.get_device_name()}
    write(RESULTS / "decoding_pass", result, table(COLUMNS, rows), settings)


if __name__ == "__main__":
    main()
