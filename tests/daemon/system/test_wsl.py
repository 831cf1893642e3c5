"""What a user of WSL or a Mac is told. Scripts and folders stand in for both systems."""

import platform
import shutil
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.service.launchd import Launchd
from p2pdiloco_daemon.system import wsl
from p2pdiloco_daemon.system.disk import free_disk_bytes
from p2pdiloco_daemon.training.memory import resources
from p2pdiloco_daemon.workflows.doctor.finding import Level
from p2pdiloco_daemon.workflows.doctor.machine_checks import (
    disk_finding,
    examine_disk,
    system_findings,
)
from tests.daemon.training.memory.test_estimates import SPEC, join

GB = 10**9
FREE = {"c": 2 * GB, "d": 300 * GB}
CLAIMED = 1000 * GB


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The root of a WSL with two drives, whose PATH has no folder of Windows."""
    monkeypatch.setattr(platform, "release", lambda: "5.15.167.4-microsoft-standard-WSL2")
    monkeypatch.setattr(wsl, "ROOT", tmp_path)
    monkeypatch.setattr(wsl, "ANSWER_S", 60.0)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(Path, "is_mount", lambda path: path.name in FREE)
    monkeypatch.setattr(
        shutil, "disk_usage", lambda path: SimpleNamespace(free=FREE.get(path.name, CLAIMED))
    )
    wsl.host_drives.cache_clear()
    yield tmp_path
    wsl.host_drives.cache_clear()


def stand_in(program: Path, output: str) -> None:
    program.parent.mkdir(parents=True, exist_ok=True)
    program.write_text(f"#!/bin/sh\nprintf '%s\\r\\n' '{output}'\n")
    program.chmod(0o755)


@pytest.mark.parametrize(
    ("folders", "free"),
    [
        ([], FREE["c"]),
        ([r"C:\Users\Jürgen\AppData\Local\wsl"], FREE["c"]),
        ([r"\\?\D:\Ubuntu"], FREE["d"]),
        ([r"C:\Docker", r"D:\Ubuntu"], FREE["d"]),
        ([r"E:\NotMounted"], CLAIMED),
    ],
)
def test_the_drive_that_holds_wsl_bounds_its_disk(
    root: Path, folders: list[str], free: int
) -> None:
    if folders:
        lines = (f"    BasePath    REG_SZ    {folder}" for folder in folders)
        stand_in(root / "mnt/c/Windows/System32/reg.exe", "\r\n".join(lines))
    assert free_disk_bytes(root / "not/yet/there") == free


def test_another_file_system_is_not_bounded(root: Path) -> None:
    assert free_disk_bytes(Path("/dev")) == CLAIMED


def test_outside_wsl_no_drive_counts(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "release", lambda: "6.1.0")
    assert free_disk_bytes(root) == CLAIMED


def test_the_doctor_names_a_full_windows_drive(root: Path) -> None:
    finding = disk_finding(examine_disk(root / "node"), 20 * GB)
    assert finding.level is Level.PROBLEM and finding.text.startswith("2.0 GB free")
    assert "Windows drive" in str(finding.advice)


def test_a_lack_of_memory_names_the_setting(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resources, "free_host_bytes", lambda: 0)
    with pytest.raises(UserError, match=r"`memory=` .*\.wslconfig"):
        join(root, "cpu")
    with pytest.raises(UserError, match=r"`memory=` .*\.wslconfig"):
        resources.require_resources_to_follow(SPEC, root)


@pytest.mark.parametrize("mode", ["nat", "mirrored", None])
def test_the_doctor_says_that_nat_hides_a_vpn(root: Path, mode: str | None) -> None:
    if mode:
        stand_in(root / "wslinfo", mode)
    told = ["VPN" in each.text and "mirrored" in str(each.advice) for each in system_findings()]
    assert told == ([True] if mode == "nat" else [])


@pytest.mark.parametrize(("release", "is_told"), [("14.7", False), ("15.1", True), ("26.0", True)])
def test_the_doctor_warns_a_mac_with_a_service_of_the_lan(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, release: str, is_told: bool
) -> None:
    monkeypatch.setattr(platform, "release", lambda: "24.1.0")
    monkeypatch.setattr(platform, "mac_ver", lambda: (release, ("", "", ""), "arm64"))
    monkeypatch.setenv("HOME", str(tmp_path))
    assert not list(system_findings())
    Launchd().path.parent.mkdir(parents=True)
    Launchd().path.touch()
    assert any("LC_UUID" in each.text for each in system_findings()) == is_told
