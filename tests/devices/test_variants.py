"""`doctor --device` checks and times each shortcut and fit, and finds a wrong one."""

import re
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import bitsandbytes
import pytest
from torch import Tensor

from benchmarks.harness.stand_in_device import DEVICE, LEDGER, imitating
from p2pdiloco.models.frozen_base import frozen_ends
from p2pdiloco.models.frozen_base.streaming import PackedWeight
from p2pdiloco.models.hardware.devices import AMPERE
from p2pdiloco_daemon.workflows.doctor import comparisons, sample_runs
from p2pdiloco_daemon.workflows.doctor.device_process import try_part
from p2pdiloco_daemon.workflows.doctor.finding import Level


@pytest.fixture(autouse=True)
def card(device: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    if device == DEVICE:
        tying = {"tie_word_embeddings": sample_runs.WIDE["tie_word_embeddings"]}
        monkeypatch.setattr(sample_runs, "WIDE", {**sample_runs.TINY, **tying})
        monkeypatch.setattr(LEDGER, "memory_bytes", 1 << 30)
    with imitating(AMPERE):
        yield


@pytest.fixture
def short_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(comparisons, "VARIANT_LENGTHS", (90, 50))
    monkeypatch.setattr(comparisons, "VARIANT_PREFIX_TOKENS", 30)


@pytest.mark.exhaustive
def test_each_shortcut_is_taken_and_agrees_with_the_plain_path(device: str, tmp_path: Path) -> None:
    finding = try_part("shortcuts", device, tmp_path)
    assert finding.level is Level.OK, "\n".join(finding.lines())
    counts = re.findall(r"([\d,]+) tokens", " ".join(finding.details))
    plain, fused, packed, *trees = (int(each.replace(",", "")) for each in counts)
    assert plain == fused > packed > max(trees)


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.usefixtures("short_batch")
def test_each_fit_agrees_with_the_one_above(
    device: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    on_host = Mock(wraps=frozen_ends.HostEmbedding)
    monkeypatch.setattr(frozen_ends, "HostEmbedding", on_host)
    finding = try_part("fits", device, tmp_path)
    assert finding.level is Level.OK, "\n".join(finding.lines())
    if device == DEVICE:
        assert on_host.called
        exact = [each.partition(":")[0] for each in finding.details if "same gradient" in each]
        assert exact == ["checkpointing", "4 bits", "offloading", "streaming"]


@pytest.mark.exhaustive
@pytest.mark.usefixtures("short_batch", "ledger")
def test_a_wrong_copy_in_the_backward_pass_is_a_problem(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    right = PackedWeight.dequantized_like

    def faulty(weight: PackedWeight, other: Tensor) -> Tensor:
        return right(weight, other).flip(0) if weight.values.is_cpu else right(weight, other)

    monkeypatch.setattr(PackedWeight, "dequantized_like", faulty)
    finding = try_part("fits", DEVICE, tmp_path)
    assert finding.level is Level.PROBLEM and finding.text.endswith("wrong with streaming")


@pytest.mark.slow
@pytest.mark.usefixtures("short_batch", "ledger")
def test_a_4_bit_product_that_is_slightly_wrong_in_one_shape_is_a_problem(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test after loading tries only the first of the largest matrices, which widens."""
    right = bitsandbytes.matmul_4bit

    def faulty(inputs: Tensor, *others: object, **options: object) -> Tensor:
        outputs = right(inputs, *others, **options)
        return outputs * 0.9 if outputs.shape[-1] <= inputs.shape[-1] else outputs

    monkeypatch.setattr(bitsandbytes, "matmul_4bit", faulty)
    finding = try_part("fits", DEVICE, tmp_path)
    assert finding.level is Level.PROBLEM and "wrong with 4 bits" in finding.text


@pytest.mark.exhaustive
@pytest.mark.usefixtures("short_batch", "ledger")
def test_a_4_bit_product_that_was_replaced_after_loading_is_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    right = bitsandbytes.matmul_4bit
    monkeypatch.setattr(bitsandbytes, "matmul_4bit", lambda *args, **named: -right(*args, **named))
    finding = try_part("fits", DEVICE, tmp_path)
    assert finding.level is Level.WARNING and "wrong 4-bit product" in " ".join(finding.details)
