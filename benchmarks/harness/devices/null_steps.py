"""A learner of a real model's size on the null GPU without values, and what its steps ask of it.

Each case gets a new process, because the card and torch's allocator belong to one. The learner
chooses its fit and sets up its device as in a node. Its probes compare values, so they are taken as
passed, and a router gives all experts equally many tokens. Every chat begins with the same few
tokens, and its second half is the answer.
"""

import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from pydantic import BaseModel
from torch import Tensor
from transformers import masking_utils

from benchmarks.harness.null_gpu.cards import Card, environment
from benchmarks.harness.null_gpu.counters import counting
from benchmarks.harness.planned_step import Chats, loop_of, run_of
from p2pdiloco.data.records import Example
from p2pdiloco.learn import cross_entropy, fused_layers, loss, shortcuts
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.learn.packing import Batch, collate
from p2pdiloco.models import checkpoint
from p2pdiloco.models.frozen_base import frozen_experts
from p2pdiloco.models.hardware.accelerators import activate, traits_of
from p2pdiloco.models.memory.fit import (
    Fit,
    Preferences,
    host_embedding_bytes,
    learner_bytes,
    offloaded_bytes,
)
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.system import gpu_allocator
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.training.learner import fitting
from p2pdiloco_daemon.training.learner.messages import Start

PREFIX_TOKENS = 20


class Case(BaseModel):
    base: Path
    length_max: int
    card: Card
    batches: Sequence[Sequence[int]]
    """The lengths of each step's chats."""
    free_ram_bytes: int = 8 * 10**9
    is_wsl: bool = False
    preferences: Preferences = Preferences()
    packs: bool = True
    """Whether the probes would find that the model takes packed rows and trees."""


class Step(BaseModel):
    num_waits: int
    to_host_bytes: int
    to_device_bytes: int
    pageable_bytes: int
    pinned_bytes: int


class Outcome(BaseModel):
    fit: Fit
    plan_bytes: int
    plan_ram_bytes: int
    table_bytes: int
    """The embeddings that stay on the host."""
    steps: list[Step]
    tensor_bytes: int
    """The peak of the tensors in the steps."""
    allocator_bytes: int
    """The peak of what the allocator has taken from the card, loading included."""
    num_flushes: int
    """How often the allocator had to return its cache to the driver, to make room."""
    num_out_of_memory: int
    """How often even that was not enough, so that a step was repeated."""


def drawn_lengths(shortest: int, longest: int, count: int) -> list[int]:
    """Draws the lengths of chats evenly in the logarithm, always with the same seed."""
    exponents = np.random.default_rng(0).random(count)
    return [int(shortest * (longest / shortest) ** each) for each in exponents]


def run(case: Case) -> Outcome:
    """Takes the case's steps in a new process. Raises an error if its learner ends."""
    child = subprocess.run(
        [sys.executable, "-c", f"from {__name__} import _serve; _serve()"],
        input=case.model_dump_json().encode(),
        stdout=subprocess.PIPE,
        env=os.environ | environment(case.card, has_values=False),
        check=True,
    )
    return Outcome.model_validate_json(child.stdout)


def _serve() -> None:
    quiet_libraries()
    case = Case.model_validate_json(sys.stdin.read())
    spec = run_of(case.base, case.length_max)
    with without_values(case.packs):
        outcome = _take_steps(spec, case)
    sys.stdout.write(outcome.model_dump_json())


def _take_steps(spec: RunSpec, case: Case) -> Outcome:
    activate("cuda")
    with (
        patch.object(fitting, "free_host_bytes", return_value=case.free_ram_bytes),
        patch.object(gpu_allocator, "is_wsl", return_value=case.is_wsl),
    ):
        start = Start("", "", "node", "cuda", 1, case.preferences.model_dump_json())
        fit = fitting.choose_fit(spec, start, PREFIX_TOKENS).fit
    loop = loop_of(spec, fit, [], "cuda")
    chats = loop.stream = _Chats([PREFIX_TOKENS])
    loop.step()  # probes the model, and makes the moments
    loading_bytes = torch.cuda.max_memory_reserved()
    torch.cuda.reset_peak_memory_stats()
    steps = []
    for batch in case.batches:
        chats.lengths = batch
        with counting() as counts:
            loop.step()
        steps.append(Step.model_validate(counts, from_attributes=True))
    assert not (case.packs and loop.remarks), loop.remarks
    statistics = torch.cuda.memory_stats()
    return Outcome(
        fit=fit,
        plan_bytes=learner_bytes(spec, fit, traits_of("cuda")),
        plan_ram_bytes=offloaded_bytes(spec, fit, traits_of("cuda")),
        table_bytes=host_embedding_bytes(spec, fit.precision, traits_of("cuda")),
        steps=steps,
        tensor_bytes=torch.cuda.max_memory_allocated(),
        allocator_bytes=max(loading_bytes, torch.cuda.max_memory_reserved()),
        num_flushes=statistics["num_alloc_retries"],
        num_out_of_memory=statistics["num_ooms"],
    )


@dataclass
class _Chats(Chats):
    def next_batch(self, batch_size: int) -> list[Example]:
        chats = super().next_batch(batch_size)
        for chat in chats:
            chat.tokens[:PREFIX_TOKENS] = 1
            chat.is_target[: len(chat.tokens) // 2] = False
        return chats


@contextmanager
def without_values(packs: bool = True) -> Iterator[None]:
    """Gives their usual answers to the parts that would read values from the card."""
    find_packed = masking_utils.find_packed_sequence_indices
    look_up = torch.nn.Embedding.forward
    grouped_product = vars(frozen_experts)["_grouped_mm"]
    is_packed = False

    def collate_and_note(*arguments: Any) -> Batch:
        nonlocal is_packed
        batch = collate(*arguments)
        is_packed = batch.positions_bs is not None
        return batch

    def find_packed_rows(positions: Tensor) -> Any:
        indices = find_packed(positions)
        return indices if is_packed else None

    def look_up_any(embedding: torch.nn.Embedding, tokens: Tensor) -> Tensor:
        return look_up(embedding, torch.zeros_like(tokens) if tokens.is_cpu else tokens)

    def plain_head(_model: object, layer: torch.nn.Linear) -> cross_entropy.Head:
        return cross_entropy.Head(layer, layer.out_features, 1.0, None)

    def route_evenly(chosen_n: Tensor, numbers_e: Tensor, **_: object) -> Tensor:
        return _even_ends(len(chosen_n), len(numbers_e))

    def multiply_evenly(rows_ni: Tensor, matrices_eio: Tensor, _ends_e: Tensor) -> Any:
        return grouped_product(rows_ni, matrices_eio, _even_ends(len(rows_ni), len(matrices_eio)))

    with (
        torch.backends.cudnn.flags(enabled=False),
        patch.object(torch, "searchsorted", route_evenly),
        patch.object(frozen_experts, "_grouped_mm", multiply_evenly),
        patch.object(checkpoint, "unmapped_files", nullcontext),
        patch.object(torch.nn.init, "kaiming_uniform_", lambda weight, **_: weight),
        patch.object(torch.nn.Embedding, "forward", look_up_any),
        patch.object(loss, "collate", collate_and_note),
        patch.object(masking_utils, "find_packed_sequence_indices", find_packed_rows),
        patch.object(cross_entropy, "_probe", plain_head),
        patch.object(fused_layers, "_offset_of", lambda *_: 0),
        patch.object(shortcuts._ProbePass, "equals", lambda *_: True),
        patch.object(shortcuts, "_ignores_positions", lambda *_: False),
        patch.object(InnerLoop, "_packs", packs),
        nullcontext() if packs else patch.object(InnerLoop, "_takes_trees", False),
    ):
        yield


def _even_ends(num_rows: int, num_experts: int) -> Tensor:
    """Returns the row at which each expert's share ends. The host computes it, so it has values."""
    ends = [num_rows * (index + 1) // num_experts for index in range(num_experts)]
    return torch.tensor(ends, dtype=torch.int32, device="cuda")
