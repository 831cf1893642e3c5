"""`doctor --device` outlives its children, and its report names nobody.

The comparisons themselves are tested in tests/devices.
"""

import getpass
import json
import os
import shutil
import socket
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.cli import doctor
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.workflows.doctor import device_check
from p2pdiloco_daemon.workflows.doctor.device_check import PARTS, TRY_DEVICE, try_device
from p2pdiloco_daemon.workflows.doctor.finding import Finding, Level
from p2pdiloco_daemon.workflows.doctor.public_reports import TITLE, anonymous
from p2pdiloco_daemon.workflows.doctor.target import Target
from p2pdiloco_daemon.workflows.doctor.torch_check import TorchReport

CHILD = """
import os, time
from p2pdiloco_daemon.workflows.doctor.device_check import TRY_DEVICE
from p2pdiloco_daemon.workflows.doctor.finding import Finding, Level
from p2pdiloco_daemon.system.processes.call import serve

def work(request, report):
    for part in request.parts:
        (request.scratch / part).touch()
        if part == "chat":
            raise RuntimeError(f"no kernel in {os.path.expanduser('~')}/secret plans/cache")
        if part == "crashes":
            os.kill(os.getpid(), 9)
        if part == "hangs":
            time.sleep(600)
        report(Finding(part, Level.OK, request.device))

serve(TRY_DEVICE, work)
"""


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "Ada Byron"))
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def faulty_device(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "faulty_device.py").write_text(CHILD)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(tmp_path), *sys.path]))
    monkeypatch.setattr(device_check, "TRY_DEVICE", replace(TRY_DEVICE, module="faulty_device"))

    def try_torch(request: device_check.TorchRequest) -> TorchReport:
        return TorchReport(version="2", devices=(request.device,), is_right=True)

    monkeypatch.setattr(device_check, "try_torch", try_torch)


@pytest.mark.exhaustive
@pytest.mark.usefixtures("faulty_device")
def test_a_part_that_crashes_or_hangs_does_not_keep_the_others_from_running(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(device_check, "PART_S", 2.0)
    found: list[Finding] = []
    try_device("cuda", found.append, ["first", "crashes", "hangs", "last"])
    assert [(each.check, each.level, each.text) for each in found] == [
        ("first", Level.OK, "cuda"),
        ("crashes", Level.PROBLEM, "its process was killed, perhaps for lack of memory"),
        ("hangs", Level.PROBLEM, "its process made no progress for 2 s"),
        ("last", Level.OK, "cuda"),
    ]


@pytest.mark.usefixtures("faulty_device")
def test_the_parts_without_time_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device_check, "TOTAL_S", 0.1)
    found: list[Finding] = []
    try_device("cuda", found.append, ["hangs", "last"])
    assert [each.check for each in found if each.level is Level.WARNING] == ["hangs", "last"]


@pytest.mark.usefixtures("faulty_device")
@pytest.mark.parametrize(
    ("words", "name", "device"),
    [("--device", "p2pdiloco-device.txt", "auto"), ("--device mps --report mac", "mac", "mps")],
)
def test_the_report_has_the_traceback_without_folders(
    words: str, name: str, device: str, tmp_path: Path
) -> None:
    assert main(["doctor", *words.split()]) == 1
    report = Path(name).read_text()
    assert "RuntimeError: no kernel in <path>" in report
    assert 'faulty_device.py", line' in report
    assert f"ok       speed          {device}" in report
    assert not any(word in report for word in ("Ada", "Byron", "secret", "plans", tmp_path.name))


@pytest.mark.usefixtures("faulty_device")
@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_a_check_on_the_cpu_says_that_no_gpu_was_tested(
    device: str, capsys: pytest.CaptureFixture[str]
) -> None:
    main(["doctor", "--device", device, "--report", "report.txt"])
    report, said = Path("report.txt").read_text(), capsys.readouterr().out
    assert (
        ("no GPU was tested" in report)
        == said.endswith("No GPU was tested.\n")
        == (device == "cpu")
    )
    assert ("or --device cpu" in report) == ("Please send it" in said) == (device != "cpu")


@pytest.mark.usefixtures("faulty_device")
def test_what_a_killed_check_left_is_removed_but_not_the_files_of_a_running_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with device_check._scratch() as running:
        left = shutil.copytree(running.parent, f"{running.parent}-killed")
        try_device("cpu", lambda _: None, ["first"])
        assert running.exists() and not Path(left).exists()
    assert not list(tmp_path.glob("p2pdiloco-doctor-*"))


@pytest.mark.usefixtures("faulty_device")
def test_a_full_disk_is_not_blamed_on_the_device(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(device_check, "SCRATCH_BYTES", 10**18)
    assert main(["doctor", "--device"]) == 2
    assert "are free; make room, or name another folder in TMPDIR" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["notes.txt", "missing/report.txt"])
def test_a_report_replaces_no_other_file(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    Path("notes.txt").write_text("mine")
    assert main(["doctor", "--report", name]) == 2
    assert "name another file" in capsys.readouterr().err
    assert Path("notes.txt").read_text() == "mine"


def test_a_running_node_is_not_disturbed(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(doctor, "read_target", lambda *_: Target(directory=None, is_running=True))
    assert main(["doctor", "--device"]) == 2
    assert "`p2pdiloco pause` first" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        (f'File "{os.__file__}", line 3', 'File "<python>/os.py", line 3'),
        ("/opt/lab 7/lib/libcuda.so.1: no symbol", "<path>/libcuda.so.1: no symbol"),
        ("cannot open '/mnt/c/Users/Grace Hopper/my notes'", "cannot open '<path>'"),
        ("/tmp/torchinductor_ada/x.log is full", "<path> is full"),
        ("ADA on lovelace.example.org, or lovelace", "<name> on <name>, or <name>"),
        ("192.0.2.7:4001, [2001:db8::7]:1, ::1", "<address>:4001, [<address>]:1, <address>"),
        ("ada@example.org https://me:pw@proxy/a", "<address> <address>"),
        ("GPU-5d0c1f3e-0000-4000-8000-0123456789ab", "GPU-<address>"),
        ("aten::add of adamw on cuda:0, 2.13.0+cu130, 5 tokens/s at 10:30:01", None),
        ("see docs/how-to/install.md#which-torch", None),
    ],
)
def test_personal_details_are_removed(
    text: str, wanted: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(getpass, "getuser", lambda: "ada")
    monkeypatch.setattr(socket, "gethostname", lambda: "lovelace.example.org")
    assert anonymous(text) == (wanted or text)


@pytest.mark.exhaustive
@pytest.mark.slow
def test_the_command_tries_every_part(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(device_check, "TOTAL_S", 500.0)
    monkeypatch.setattr(device_check, "PART_S", 500.0)
    code = main(["doctor", "--device", "cpu", "--report", "report.txt", "--json"])
    report = Path("report.txt").read_text()
    assert code == 0, report
    findings = json.loads(capsys.readouterr().out)["findings"]
    assert [each["check"] for each in findings] == ["torch", "GPU", *PARTS]
    assert "answer tokens/s, peak" in report and "more memory than planned" not in report


def test_a_check_that_does_not_end_keeps_the_earlier_report(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise UserError("stopped")

    earlier = f"{TITLE}\nthe earlier findings\n"
    (report := tmp_path / "report.txt").write_text(earlier)
    monkeypatch.setattr("p2pdiloco_daemon.cli.doctor.examine_device", fail)
    assert main(["doctor", "--dir", str(tmp_path / "node"), "--report", str(report)]) == 2
    assert report.read_text() == earlier
