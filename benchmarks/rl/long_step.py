"""How much memory does a learner's step on one long trajectory take?

    python -m benchmarks.rl.long_step [--tokens 8100] [--plain-heap]

SmolLM2-135M-Instruct with LoRA takes one backward pass on random tokens, of which the last 1,500
are generated. `--plain-heap` leaves the allocator as it is, for comparison.
"""

import argparse
import resource
import time

import torch

from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.spec import AdapterSpec
from p2pdiloco.tasks.rl.logprobs import generated_logprobs
from p2pdiloco_daemon.system.processes.allocator import unmap_large_blocks

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
NUM_GENERATED = 1500


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tokens", type=int, default=8100)
    parser.add_argument("--plain-heap", action="store_true")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    if not arguments.plain_heap:
        unmap_large_blocks()
    model = load_checkpoint(MODEL, "float32")
    add_adapter(model, AdapterSpec(), 0)
    tokens_BT = torch.randint(model.config.vocab_size, (1, arguments.tokens))
    mask_BT = torch.zeros(tokens_BT.shape)
    mask_BT[0, 1:][-NUM_GENERATED:] = 1
    started = time.process_time()
    logprobs_BT = generated_logprobs(model.eval(), tokens_BT, mask_BT, 1.0, checkpoints=True)
    torch.autograd.backward(logprobs_BT.sum())
    peak_gb = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e9
    print(f"peak {peak_gb:.1f} GB, {time.process_time() - started:.0f} CPU seconds")


if __name__ == "__main__":
    main()
