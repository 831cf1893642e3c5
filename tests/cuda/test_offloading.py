"""Offloading with CUDA's copies and pinning, and the settings of torch's allocator."""

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from costly_cases import exhaustive

from benchmarks.harness.families import FAMILIES
from benchmarks.harness.null_gpu.counters import Counts, counting
from benchmarks.harness.planned_step import loop_of, run_of
from p2pdiloco.models.memory.fit import Fit
from p2pdiloco_daemon.workflows.doctor.comparisons import weights_of

REPORT_SEGMENT = """
import torch
from p2pdiloco_daemon.system.gpu_allocator import expand_segments

assert expand_segments("cuda") is None
tensor = torch.empty(1 << 22, device="cuda")
print([segment["is_expandable"] for segment in torch.cuda.memory_snapshot()])
"""


def test_an_offloaded_step_learns_the_same_and_neither_waits_nor_pins_anew(tmp_path: Path) -> None:
    FAMILIES["llama"].model(num_hidden_layers=2).save_pretrained(tmp_path)
    spec = run_of(tmp_path, 24)

    def second_step(fit: Fit) -> tuple[Counts, bytes]:
        loop = loop_of(spec, fit, [24], "cuda")
        loop.step()
        with counting() as counts:
            loop.step()
        return counts, np.concatenate(weights_of(loop)).tobytes()

    fit = Fit("float32", 1, gradient_checkpointing=True)
    resident, expected = second_step(fit)
    offloaded, found = second_step(replace(fit, offloads_activations=True))
    assert found == expected and offloaded.to_host_bytes > resident.to_host_bytes
    assert offloaded.num_waits == resident.num_waits
    assert offloaded.pageable_bytes == resident.pageable_bytes and not offloaded.pinned_bytes


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "expected"), [("", "[True]"), exhaustive("max_split_size_mb:128", "[False]")]
)
def test_segments_expand_unless_the_user_has_settings(settings: str, expected: str) -> None:
    variables = os.environ | {"PYTORCH_CUDA_ALLOC_CONF": settings}
    answer = subprocess.check_output([sys.executable, "-c", REPORT_SEGMENT], env=variables)
    assert answer.decode().strip() == expected
