"""`doctor --device` checks and times each shortcut and fit, and finds a wrong one."""

import re
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from benchmarks.harness.stand_in_device import DEVICE, LEDGER, imitating
from p2pdiloco.models.frozen_base import frozen_ends
from p2pdiloco.models.frozen_base.streaming import PackedWeight
from p2pdiloco.models.hardware.devices import AMPERE
from p2pdiloco_daemon.workflows.doctor import sample_runs, variants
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
    monkeypatch.setattr(variants, "LENGTHS", (90, 50))
    monkeypatch.setattr(variants, "PREFIX_TOKENS", 30)


@pytest.mark.exhaustive
def test_each_shortcut_is_taken_and_agrees_with_the_plain_path(device: str, tmp_path: Path) -> None:
    finding = try_part("shortcuts", device, tmp_path)
    assert finding.level is Level.OK, "\n".join(finding.lines())
    counts = re.findall(r"([\d,]+) tokens", " ".join(finding.details))
    plain, fused, packed, *trees = (int(each.replace(",", "")) for each in counts)
    assert plain == fused > packed > max(trees)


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
        assert exact == ["checkpointing", "offloading", "streaming"]


@pytest.mark.exhaustive
@pytest.mark.usefixtures("short_batch", "ledger")
def test_a_wrong_copy_in_the_backward_pass_is_a_problem(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    right = PackedWeight.dequantized_like
    monkeypatch.setattr(PackedWeight, "dequantized_like", lambda *args: right(*args).flip(0))
    finding = try_part("fits", DEVICE, tmp_path)
    assert finding.level is Level.PROBLEM and finding.text.endswith("wrong with streaming")
