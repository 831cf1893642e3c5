"""What a node needs, what the machine has, and what a person is told when that is too little."""

import asyncio
import os
import shutil
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest

from p2pdiloco.display import duration
from p2pdiloco.errors import UserError
from p2pdiloco.models.memory.fit import Fit
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import EndSpec, GenesisSpec, Manifest, RunSpec, SyncSpec, TensorLayout
from p2pdiloco_daemon.owner.preflight.forecast import Group, forecast
from p2pdiloco_daemon.owner.preflight.report import writes_of
from p2pdiloco_daemon.storage.scratch import IS_SUPPORTED
from p2pdiloco_daemon.system.sensors import count_oom_kills, free_host_bytes
from p2pdiloco_daemon.training.compute_options import ComputeOptions
from p2pdiloco_daemon.training.memory import estimates, resources

NUM = 600_000_000
TENSORS = tuple(TensorLayout(name=name, shape=(NUM // 6,)) for name in "abcdef")
GENESIS = GenesisSpec(
    num_parameters=NUM,
    tensors=TENSORS,
    state_digests=("0" * 64,) * 6,
    manifest=Manifest(task="text"),
)
SPEC = RunSpec(name="large", genesis=GENESIS)
NEW_RUN = with_defaults(RunSpec(name="large", sync=SyncSpec(num_fragments=6))).with_genesis(GENESIS)

CGROUP_V2 = {
    "proc/self/cgroup": "0::/a/b\n",
    "sys/fs/cgroup/a/b/memory.max": "max\n",
    "sys/fs/cgroup/a/b/memory.events": "oom 5\noom_kill 2\n",
    "sys/fs/cgroup/a/memory.max": "1000\n",
    "sys/fs/cgroup/a/memory.current": "900\n",
    "sys/fs/cgroup/a/memory.stat": "shmem 400\nactive_file 20\ninactive_file 3\n",
}
CGROUP_V1_IN_A_CONTAINER = {
    "proc/self/cgroup": "4:memory:/docker/a\n0::/\n",
    "sys/fs/cgroup/memory/memory.oom_control": "oom_kill 2\n",
    "sys/fs/cgroup/memory/memory.limit_in_bytes": "1000\n",
    "sys/fs/cgroup/memory/memory.usage_in_bytes": "900\n",
    "sys/fs/cgroup/memory/memory.stat": "total_active_file 20\ntotal_inactive_file 3\n",
}


def join(directory: Path, device: str, **more: Any) -> None:
    options = ComputeOptions(device=device, **more)
    asyncio.run(resources.require_resources_to_join(SPEC, options, directory))


@pytest.mark.parametrize("files", [CGROUP_V2, CGROUP_V1_IN_A_CONTAINER])
def test_a_cgroup_counts_before_the_machine(tmp_path: Path, files: dict[str, str]) -> None:
    for name, text in {**files, "proc/vmstat": "oom_kill 7\n"}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert (free_host_bytes(tmp_path), count_oom_kills(tmp_path)) == (123, 2)
    (tmp_path / "proc/self/cgroup").unlink()
    assert free_host_bytes(tmp_path) > 1000 and count_oom_kills(tmp_path) == 7


@pytest.mark.skipif(not IS_SUPPORTED, reason="scratch files need Linux")
def test_a_node_needs_less_than_24_bytes_per_parameter_unless_it_gossips() -> None:
    gossip = RunSpec(name="large", sync=SyncSpec(strategy="gossip"), genesis=GENESIS)
    fit = Fit("float32", 1)
    assert 16 * NUM < estimates.node_bytes(SPEC, fit) < 24 * NUM < estimates.node_bytes(gossip, fit)


def test_too_little_memory_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resources, "free_host_bytes", lambda: 10**9)
    with pytest.raises(UserError, match=r"about 1\d\.\d GB of memory, .* larger machine"):
        join(tmp_path, "cpu")


def test_a_mac_goes_by_its_memory_pressure_and_warns_where_it_can_make_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    (sysctl := tmp_path / "usr/sbin/sysctl").parent.mkdir(parents=True)
    sysctl.write_text('#!/bin/sh\n[ "$*" = "-n kern.memorystatus_level" ] && echo 75')
    sysctl.chmod(0o755)
    memory = SimpleNamespace(total=32 * 10**9, available=10**9)
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(psutil, "virtual_memory", lambda: memory)
    monkeypatch.setattr("p2pdiloco_daemon.system.sensors.container_limit_bytes", lambda: None)
    assert free_host_bytes(tmp_path) == 24 * 10**9
    monkeypatch.setattr(resources, "_require_disk", lambda spec, directory: None)
    monkeypatch.setattr(resources, "free_host_bytes", lambda: memory.available)
    join(tmp_path, "mps")
    assert "other programs may slow down" in caplog.text
    memory.total //= 4
    with pytest.raises(UserError, match="larger machine"):
        join(tmp_path, "mps")


@pytest.mark.slow
@pytest.mark.loopback
@pytest.mark.parametrize(
    ("answer", "words"),
    [("[10**9]", "9.6 GB of memory on cuda, and 1.0 GB"), ("exit('no driver')", "no driver")],
)
def test_a_gpu_is_asked_by_a_child(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answer: str, words: str
) -> None:
    card = f"class cuda: mem_get_info = lambda device: {answer}\nclass version: hip = cuda = None"
    (tmp_path / "torch.py").write_text(f"{card}\nget_device_module = lambda device: cuda")
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(tmp_path), *sys.path]))
    with pytest.raises(UserError, match=words):
        join(tmp_path, "cuda")


def test_the_node_of_a_script_needs_no_memory_for_a_learner(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resources, "_require_disk", lambda spec, directory: None)
    monkeypatch.setattr(resources, "free_host_bytes", lambda: estimates.daemon_bytes(SPEC))
    join(tmp_path, "cuda", attach=True)
    monkeypatch.setattr(resources, "free_host_bytes", lambda: estimates.daemon_bytes(SPEC) - 1)
    with pytest.raises(UserError, match="close other programs, or join from a larger machine"):
        join(tmp_path, "cuda", attach=True)


def test_a_full_disk_stops_only_a_new_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resources, "free_host_bytes", lambda: 10**12)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
    (tmp_path / "fragments/0000").mkdir(parents=True)
    with pytest.raises(UserError, match=r"GB of disk space in .* another --dir"):
        join(tmp_path, "cpu")
    (tmp_path / "fragments/0000/0000000000.snapshot").touch()
    join(tmp_path, "cpu")


def test_the_defaults_of_new_runs_need_snapshots_in_memory_and_less_disk() -> None:
    spec = NEW_RUN
    assert estimates.daemon_bytes(spec) > 4 * NUM
    with_end = spec.model_copy(update={"end": EndSpec(tokens=10**9)})
    assert estimates.disk_bytes(with_end) < estimates.disk_bytes(SPEC)
    assert estimates.disk_bytes(with_end) < estimates.disk_bytes(spec), "which keeps an average"


@pytest.mark.skipif(not IS_SUPPORTED, reason="scratch files need Linux")
def test_only_memory_that_is_free_and_within_the_limit_spares_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    spec = NEW_RUN
    options = ComputeOptions()
    needed, found = resources.memory_to_join(spec, options).host_bytes, []
    for room in (needed + per_parameter * NUM for per_parameter in (0, 20, 50)):
        monkeypatch.setattr(resources, "free_host_bytes", lambda: 10**12)
        limited = resources.write_cache_to_join(spec, options, room)
        monkeypatch.setattr(resources, "free_host_bytes", lambda free=room: free)
        assert resources.write_cache_to_join(spec, options, None) == limited
        assert needed + limited.num_bytes <= room
        found.append((limited.holds_states, limited.keeps_budget))
    assert found == [(False, False), (True, False), (True, True)]
    assert caplog.text.count("memory is short") == 4


def test_uploads_are_estimated_at_the_density_that_a_link_allows() -> None:
    fixed = SPEC.model_copy(update={"sync": SyncSpec(wire="sparse")})
    groups = [Group(step_tokens=4096, step_s=1.0).of(4, mbit) for mbit in (5, 100)]
    assert all(0.03 < forecast(fixed, each).cost.payload_bytes / NUM < 0.04 for each in groups)
    slow, fast = (forecast(NEW_RUN, each).cost for each in groups)
    assert slow.payload_bytes < fast.payload_bytes
    # The processor time of such large merges sets the period, whatever the link.
    assert slow.inner_steps_min == fast.inner_steps_min > NEW_RUN.sync.inner_steps


def test_sharding_fits_a_model_that_no_single_gpu_holds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resources, "free_host_bytes", lambda: 10**11)
    monkeypatch.setattr(resources, "_require_disk", lambda spec, directory: None)

    async def free_gpu_bytes(device: str) -> int:
        return {"cuda:0": 20 * NUM, "cuda:1": 12 * NUM}[device]

    monkeypatch.setattr(resources, "free_gpu_bytes", free_gpu_bytes)
    with pytest.raises(UserError, match=r"9\.6 GB of memory on cuda:1.* add --shard"):
        join(tmp_path, "cuda:0", more_devices=("cuda:1",))
    join(tmp_path, "cuda:0", more_devices=("cuda:1",), shard=True)


def test_check_says_what_a_crash_of_all_can_lose_and_a_limit_shortens_it() -> None:
    writes = writes_of(NEW_RUN)
    assert writes.save_period_s == pytest.approx(86_400 * 8 * NUM / 30e9)
    assert f"can then lose {duration(writes.save_period_s)} of training" in writes.lines()[1]
    assert estimates.save_period_s(NEW_RUN, 500 * 10**9) == pytest.approx(writes.save_period_s / 10)
