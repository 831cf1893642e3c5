"""The null GPU computes what the CPU does, refuses what a card does, and counts.

If a command fails on it while these tests pass, suspect the command first.
"""

import os
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest
import torch
from torch import Tensor
from torch.nn import functional
from torch.nn.attention.bias import causal_lower_right

from benchmarks.harness.null_gpu.cards import CARDS, SharedCard
from benchmarks.harness.null_gpu.counters import counting

attend = functional.scaled_dot_product_attention
HEADS, GROUPS, SHORT = (2, 4, 24, 32), (2, 2, 24, 32), (2, 4, 8, 32)


def masked(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
    mask = torch.arange(24 * 24, device=query.device).view(24, 24) % 5 > 0
    return attend(query, key, value, mask)


def lower_right(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
    return attend(query, key, value, causal_lower_right(8, 24))


@pytest.mark.parametrize(
    ("function", "shapes", "dtype", "kernel"),
    [
        (
            partial(attend, is_causal=True, enable_gqa=True),
            (HEADS, GROUPS, GROUPS),
            "bfloat16",
            "flash",
        ),
        (lower_right, (SHORT, HEADS, HEADS), "float16", "flash"),
        (lower_right, (SHORT, HEADS, HEADS), "float32", "fmha"),
        (partial(attend, is_causal=True), (SHORT, HEADS, HEADS), "float32", "fmha"),
        (masked, (HEADS, HEADS, HEADS), "bfloat16", "fmha"),
        (
            lambda x, gain: functional.rms_norm(x, [32], gain, 1e-6),
            (HEADS, [32]),
            "bfloat16",
            "norm",
        ),
        (lambda x: x.log_softmax(-1, dtype=torch.float32), (HEADS,), "float16", "softmax"),
        (functional.logsigmoid, (HEADS,), "float32", "log_sigmoid"),
        (lambda x, y: x.clone().addmm_(x, y), ((8, 8), (8, 8)), "bfloat16", ""),
        (lambda x: x[x[:, 0] > 0], ((8, 8),), "float32", ""),
    ],
)
def test_results_and_gradients_are_the_cpu_s(
    function: Callable[..., Tensor], shapes: tuple[tuple[int, ...]], dtype: str, kernel: str
) -> None:
    def results(inputs: list[Tensor]) -> list[Tensor]:
        output = function(*(each.requires_grad_() for each in inputs))
        gradients = torch.autograd.grad(output.float().sin().sum(), inputs)
        return [each.detach().float().cpu() for each in (output, *gradients)]

    torch.manual_seed(0)
    inputs = [torch.randn(shape).to(getattr(torch, dtype)) for shape in shapes]
    with counting() as counts:
        found = results([each.cuda() for each in inputs])
    assert counts.launches_of(kernel), counts.kernels
    for actual, expected in zip(found, results([each.float() for each in inputs]), strict=True):
        assert actual.dist(expected) < (1e-5 if dtype == "float32" else 0.03) * expected.norm()


def test_the_gradient_of_a_masked_scatter_reads_no_size_from_unwritten_memory() -> None:
    """Its host code calls `nonzero`, which would take the count from a block that was freed."""
    source = torch.ones(2, device="cuda", requires_grad=True)
    mask = torch.tensor([True, False, True], device="cuda")
    gradient = torch.tensor([1.0, 2.0, 3.0], device="cuda")
    scattered = torch.zeros(3, device="cuda").masked_scatter(mask, source)
    negative_counts = [torch.full([128], -1, dtype=torch.int32, device="cuda") for _ in range(64)]
    del negative_counts
    scattered.backward(gradient)  # type: ignore[no-untyped-call]
    assert source.grad is not None and source.grad.tolist() == [1.0, 3.0]


def test_other_threads_and_inference_mode_get_values_too() -> None:
    @torch.inference_mode()
    def total() -> float:
        ones = torch.ones(1, 1, 8, 8, device="cuda")
        return attend(ones, ones, 3 * ones).to(torch.bfloat16).sum().item()

    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(total).result() == total() == 192


def test_random_numbers_follow_the_card_s_generator_alone() -> None:
    on_cpu, on_card = torch.get_rng_state(), torch.cuda.get_rng_state()
    first, second = (torch.rand(4, device="cuda").tolist() for _ in range(2))
    torch.cuda.set_rng_state(on_card)
    assert torch.rand(4, device="cuda").tolist() == first != second
    assert torch.get_rng_state().equal(on_cpu)


def test_cuda_s_own_checks_refuse_mixed_types_and_devices() -> None:
    square = torch.ones(8, 8, device="cuda")
    with pytest.raises(RuntimeError, match="same dtype"):
        square @ square.half()
    with pytest.raises(RuntimeError, match="same device"):
        square + square.cpu()


def test_waits_launches_and_copies_are_counted() -> None:
    pinned = torch.ones(1000).pin_memory()
    with counting() as counts:
        on_card = pinned.to("cuda", non_blocking=True)
        on_card.neg()[:10].cpu()
    assert (counts.num_waits, counts.num_launches) == (1, 1)
    assert (counts.to_device_bytes, counts.to_host_bytes, counts.pageable_bytes) == (4000, 40, 40)


HOLD_A_GIGABYTE = """
import os, torch
held = torch.empty(1 << 30, dtype=torch.uint8, device="cuda")
try:
    torch.empty(1 << 30, dtype=torch.uint8, device="cuda")
except torch.OutOfMemoryError:
    print(torch.cuda.get_device_capability(), flush=True)
input()
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize("expands", [False, True])
def test_processes_share_a_card_s_memory_until_they_end(expands: bool, tmp_path: Path) -> None:
    shared = SharedCard(CARDS["2060"], tmp_path)
    options = {"PYTORCH_CUDA_ALLOC_CONF": f"expandable_segments:{expands}"}
    taken_bytes = shared.card.free_bytes - (3 << 29)
    with ExitStack() as stack:
        stack.enter_context(shared.taken(taken_bytes))
        child = subprocess.Popen(
            [sys.executable, "-c", HOLD_A_GIGABYTE],
            env=os.environ | shared.environment() | options,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        stack.enter_context(child)
        stack.callback(child.kill)
        assert child.stdout and child.stdout.readline() == b"(7, 5)\n"
        assert shared.used_bytes() - taken_bytes == pytest.approx(1 << 30, rel=0.02)
    assert shared.used_bytes() == 0


START_AFTER_A_FORK = """
import os, torch
assert torch.cuda.is_available()
if os.fork() == 0:
    torch.ones(1, device="cuda")
else:
    os.wait()
"""


@pytest.mark.exhaustive
def test_a_child_cannot_use_cuda_if_its_parent_has_asked_for_it() -> None:
    command = [sys.executable, "-c", START_AFTER_A_FORK]
    assert "in forked subprocess" in subprocess.run(command, capture_output=True, text=True).stderr
