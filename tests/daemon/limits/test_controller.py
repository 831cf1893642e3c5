"""The controller with real files, clock and memory. This machine's battery is stood in for."""

import asyncio
import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
from full_disk import FullDisk

from p2pdiloco.errors import UserError
from p2pdiloco.limits import decision
from p2pdiloco.limits.settings import Limits, Machine
from p2pdiloco_daemon.limits import controller
from p2pdiloco_daemon.limits.controller import Controller
from p2pdiloco_daemon.limits.record import (
    NEW_RECORD,
    TRAFFIC_FILE,
    load_kept,
    load_record,
    save_record,
)
from p2pdiloco_daemon.status.view import NodeState, Run, Status
from p2pdiloco_daemon.storage.layout import CONTROL_FILE
from p2pdiloco_daemon.system import sensors

PATIENCE_S = 60.0


@pytest.fixture(autouse=True)
def quick_looks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(controller, "POLL_S", 0.01)


def started(directory: Path) -> Controller:
    return Controller(directory, load_kept(directory), Machine(memory_bytes=1 << 34, num_cores=8))


def cause(control: Controller) -> str | None:
    return control.status.pause.cause if control.status.pause else None


async def until(control: Controller, holds: Callable[[], bool]) -> None:
    await asyncio.wait_for(control.until(holds), PATIENCE_S)


class CountingLink:
    def __init__(self) -> None:
        self.cap: float | None = None
        self.is_limited = False
        self.num_bytes = 0

    def cap_upload(self, bytes_per_s: float | None) -> None:
        self.cap = bytes_per_s

    def set_traffic_limited(self, is_limited: bool) -> None:
        self.is_limited = is_limited

    def total_bytes(self) -> int:
        return self.num_bytes


def test_a_pause_ends_by_itself(tmp_path: Path) -> None:
    async def scenario(control: Controller) -> None:
        async with control.watching():
            await control.act("pause", {"until": "1h"})
            assert cause(started(tmp_path)) == "asked"
            await control.act("pause", {"until": "1s"})
            await until(control, lambda: cause(control) is None)

    asyncio.run(scenario(started(tmp_path)))
    assert load_record(tmp_path) == NEW_RECORD


def test_a_refused_request_changes_nothing(tmp_path: Path) -> None:
    async def scenario(control: Controller) -> None:
        async with control.watching():
            with pytest.raises(UserError, match=r"^memory: "):
                await control.act("limits", {"threads": "2", "memory": "lots"})
            with pytest.raises(UserError, match="no field 'for'"):
                await control.act("pause", {"for": "2h"})
            assert control.state.record == NEW_RECORD

    asyncio.run(scenario(started(tmp_path)))


def test_traffic_is_counted_over_restarts_until_it_is_used_up(tmp_path: Path) -> None:
    async def session(control: Controller, link: CountingLink) -> None:
        async with control.watching():
            control.begin()
            control.follow(link)
            await control.act("limits", {"traffic": "10MB/month", "upload": "2mbit"})
            assert (link.cap, link.is_limited, control.must_stop) == (250_000, True, False)
            link.num_bytes = 6_000_000

    asyncio.run(session(started(tmp_path), CountingLink()))
    assert cause(started(tmp_path)) is None
    asyncio.run(session(started(tmp_path), CountingLink()))
    control = started(tmp_path)
    assert (cause(control), control.status.traffic_bytes) == ("traffic", 12_000_000)


def test_a_full_disk_is_told_and_the_change_is_saved_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = FullDisk(monkeypatch)

    async def scenario(control: Controller) -> None:
        async with control.watching():
            await control.act("limits", {"threads": "2"})
            disk.is_full = True
            status = await control.act("pause", {})
            assert status.pause and status.problem and "No space left" in status.problem
            assert load_record(tmp_path) == replace(NEW_RECORD, limits=Limits(threads=2))
            disk.is_full = False
            await until(control, lambda: control.status.problem is None)
            assert load_record(tmp_path).standing.is_paused

    asyncio.run(scenario(started(tmp_path)))


@pytest.mark.parametrize("fields", [{"threads": "2"}, {"memory": "8GB"}, {"writes": "1TB/day"}])
def test_a_limit_does_not_restart_a_node_that_a_full_disk_would_keep_from_starting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fields: dict[str, str]
) -> None:
    disk = FullDisk(monkeypatch)

    async def scenario(control: Controller) -> None:
        async with control.watching():
            control.begin()
            disk.is_full = True
            with pytest.raises(UserError, match=r"^no limit was changed.*No space left"):
                await control.act("limits", fields | {"upload": "2mbit"})
            assert control.limits == Limits()
            await control.act("limits", {"upload": "2mbit"})
            assert control.upload_bytes_per_s and not control.must_stop
            disk.is_full = False
            await control.act("limits", fields)
            assert control.comes_back

    asyncio.run(scenario(started(tmp_path)))
    assert started(tmp_path).limits == Limits().changed(fields | {"upload": "2mbit"})


@pytest.mark.parametrize(
    "damage",
    [
        lambda text: "",
        lambda text: "{}",
        lambda text: text[:-20],
        lambda text: text.replace("8GB", "8XB"),
        lambda text: text.replace('"memory"', '"memorx"'),
        lambda text: text.replace('"is_paused"', '"is_pausex"'),
        lambda text: text.replace('"paused_until": null', '"paused_until": 1e30'),
    ],
    ids=["empty", "no keys", "cut", "value", "limit's key", "pause's key", "time"],
)
def test_a_damaged_file_lifts_no_limit(tmp_path: Path, damage: Callable[[str], str]) -> None:
    save_record(tmp_path, replace(NEW_RECORD, limits=Limits(memory_bytes=8 * 10**9)))
    path = tmp_path / CONTROL_FILE
    path.write_text(damage(path.read_text()))
    with pytest.raises(UserError, match=f"{CONTROL_FILE} is damaged"):
        load_kept(tmp_path)


def test_a_damaged_count_stops_only_a_node_with_a_traffic_limit(tmp_path: Path) -> None:
    (tmp_path / TRAFFIC_FILE).write_bytes(b"\0")
    assert load_kept(tmp_path).usage == {}
    save_record(tmp_path, replace(NEW_RECORD, limits=Limits().changed({"traffic": "1GB/day"})))
    with pytest.raises(UserError, match=f"{TRAFFIC_FILE} is damaged"):
        load_kept(tmp_path)


def test_a_node_follows_the_plug(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    battery = SimpleNamespace(power_plugged=False)
    monkeypatch.setattr(psutil, "sensors_battery", lambda: battery)
    monkeypatch.setattr(decision, "PLUGGED_S", 0.02)
    monkeypatch.setattr(decision, "UNPLUGGED_S", 0.02)

    async def scenario(control: Controller) -> None:
        async with control.watching():
            await control.act("limits", {"on_battery": "no"})
            assert cause(control) == "battery"
            assert (await control.act("resume", {})).pause is None
            battery.power_plugged = True
            await until(control, lambda: not control.state.is_on_battery)
            battery.power_plugged = False
            await until(control, lambda: cause(control) == "battery")

    asyncio.run(scenario(started(tmp_path)))


def test_above_its_memory_a_node_tries_its_smallest_fit_and_then_pauses(tmp_path: Path) -> None:
    save_record(tmp_path, replace(NEW_RECORD, limits=Limits(memory_bytes=2_000_000)))

    async def session(control: Controller) -> None:
        async with control.watching():
            control.begin()
            assert await control.allows_memory(1_000_000)
            await until(control, lambda: control.must_stop)

    asyncio.run(session(first := started(tmp_path)))
    assert first.comes_back and first.state.use_min_memory and cause(first) is None
    asyncio.run(session(second := Controller(tmp_path, first.state, sensors.this_machine())))
    assert cause(second) == "memory"
    assert load_record(tmp_path).standing.needed_bytes > 10_000_000


@pytest.mark.parametrize("excess_bytes", [1, 5 * 10**7, 10**9])
def test_any_lasting_excess_in_the_smallest_fit_pauses_and_asks_for_more_than_was_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, excess_bytes: int
) -> None:
    limit_bytes = 10**9
    used_bytes = limit_bytes + excess_bytes
    save_record(tmp_path, replace(NEW_RECORD, limits=Limits(memory_bytes=limit_bytes)))
    monkeypatch.setattr(sensors, "tree_bytes", lambda: used_bytes)

    async def scenario(control: Controller) -> None:
        control.state.use_min_memory = True
        async with control.watching():
            control.begin()
            assert await control.allows_memory(limit_bytes)
            await until(control, lambda: control.state.record.standing.needed_bytes > 0)
            assert control.must_stop and cause(control) == "memory"

    asyncio.run(scenario(started(tmp_path)))
    assert load_record(tmp_path).standing.needed_bytes > used_bytes


def test_a_node_that_starts_anew_does_not_say_that_it_leaves(tmp_path: Path) -> None:
    stopping = Status(
        protocol_version=1,
        app_version="0.2.0",
        peer_id="peer",
        node_name="lab",
        run=Run(id="ab" * 16, name="kjv"),
        state=NodeState.STOPPING,
        sentence="Leaving.",
        uptime_s=5.0,
    )

    async def scenario(control: Controller) -> None:
        async with control.watching():
            control.begin()
            await control.act("limits", {"threads": "2"})
            assert control.shown(stopping).sentence == "Saving, to start anew."
            await control.act("leave", {})
            assert control.shown(stopping).sentence == "Leaving."

    asyncio.run(scenario(started(tmp_path)))


@pytest.mark.parametrize("action", ["pause", "resume"])
def test_a_node_that_has_left_does_not_pretend_to_pause_or_resume(
    action: str, tmp_path: Path
) -> None:
    async def scenario(control: Controller) -> None:
        async with control.watching():
            await control.act("leave", {})
            with pytest.raises(UserError, match="has left"):
                await control.act(action, {})

    asyncio.run(scenario(started(tmp_path)))


def test_a_limit_on_writes_restarts_the_node_and_is_kept(tmp_path: Path) -> None:
    async def scenario(control: Controller) -> None:
        async with control.watching():
            control.begin()
            await control.act("limits", {"writes": "1TB/day"})
            assert control.comes_back

    asyncio.run(scenario(started(tmp_path)))
    assert started(tmp_path).limits == Limits(write_bytes_per_day=10**12)
    path = tmp_path / "node-control.json"
    path.write_text(path.read_text().replace('"writes": "1TB/day",', ""))
    assert started(tmp_path).limits == Limits()


def test_workers_share_the_spare_cores_but_not_a_number_that_was_given(tmp_path: Path) -> None:
    control = started(tmp_path)
    control.num_workers = 2
    assert control.threads == 3
    control.state.record = replace(NEW_RECORD, limits=Limits(threads=5))
    assert control.threads == 5


@pytest.mark.parametrize(
    ("files", "cores"),
    [
        ({}, 8),
        ({"sys/fs/cgroup/a/b/cpu.max": "max 100000", "sys/fs/cgroup/a/cpu.max": "350 100"}, 3),
        ({f"sys/fs/cgroup/cpu,cpuacct/cpu.cfs_{key}_us": "9" for key in ("quota", "period")}, 1),
        (
            {f"sys/devices/system/cpu/cpu{n}/topology/thread_siblings_list": "0-1" for n in (0, 1)},
            7,
        ),
    ],
)
def test_usable_cores_follow_affinity_siblings_and_quotas(
    files: dict[str, str], cores: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(psutil, "cpu_count", lambda logical: 32)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(8)), raising=False)
    for name, text in {"proc/self/cgroup": "0::/a/b\n2:cpu,cpuacct:/c\n", **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert sensors.usable_cores(tmp_path) == cores
