"""Real nodes on machines unlike a developer's: other drives, locales, paths and containers."""

import os
import shutil
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psutil
import pytest
import torch
from attached import attach, running, train_until

import p2pdiloco
from benchmarks.harness.daemons import LEAVE_S, PATIENCE_S, NodeProcess, wait_until
from benchmarks.harness.launchers import LOOPBACK
from benchmarks.harness.small_run import SPEC
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.system.log_file import LOG_FILE
from p2pdiloco_daemon.system.processes.command import cli_command
from p2pdiloco_daemon.workflows.doctor import machine_checks

pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.loopback,
    pytest.mark.slow,
    pytest.mark.timeout(1200),
]

COMMAND = cli_command()


def needs_root_and(*programs: str) -> pytest.MarkDecorator:
    is_there = os.geteuid() == 0 and all(map(shutil.which, programs))
    return pytest.mark.skipif(not is_there, reason=f"needs root, {', '.join(programs)}")


class ExecutedNode(NodeProcess):
    """It starts an interpreter of its own, since that reads the locale and the user only once."""

    def __init__(self, log: Path, directory: Path, command: Sequence[str]) -> None:
        self.log, self.directory, self.machine = log, directory, LOOPBACK
        self._log_start, self._page, self._children = 0, None, []
        where = ["--dir", str(directory), "--port", "0", "--listen", "127.0.0.1:0"]
        with log.open("wb") as output:
            self.process = subprocess.Popen(
                [*command, *where], stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )


def environment(variables: Mapping[str, str]) -> list[str]:
    return ["env", *(f"{name}={value}" for name, value in variables.items())]


def wait_for_merges(node: NodeProcess) -> None:
    def has_merged() -> bool:
        status = node.status()
        assert node.is_alive and not (status and status["learner"]["last_error"]), node.words()
        return bool(status and status["tokens"]["merged"])

    wait_until("merged tokens", has_merged)


@contextmanager
def exfat(root: Path) -> Iterator[Path]:
    def run(*command: object) -> str:
        return subprocess.check_output(list(map(str, command)), text=True).strip()

    image, drive = root / "image", root / "usb"
    drive.mkdir()
    with ExitStack() as stack:
        stack.callback(image.unlink)
        run("truncate", "-s", "300M", image)
        run("mkfs.exfat", image)
        stack.callback(run, "losetup", "-d", device := run("losetup", "-f", "--show", image))
        run("mount.exfat-fuse", device, drive)
        stack.callback(run, "umount", "--lazy", drive)
        yield drive


def test_nodes_train_in_odd_paths_an_ascii_locale_and_behind_a_proxy(tmp_path: Path) -> None:
    directory = tmp_path.joinpath("Jürgen's [1] 模型, 100%", *["long " * 40] * 4, "caf\udce9")
    proxies = [f"{kind}_proxy" for kind in ("http", "https", "all")]
    variables = environment(
        {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0", "no_proxy": ""}
        | dict.fromkeys([*proxies, *map(str.upper, proxies)], "http://127.0.0.1:0")
        | {"NO_PROXY": "", "TMPDIR": str(tmp_path / "missing"), "HOME": str(tmp_path)}
    )
    with running(tmp_path, SPEC) as run:
        invite = run.bootstrap_peer.invite
        pasted = ["p2pdiloco", "join", f"\u201c{invite[:80]}\u200b", f"{invite[80:]}\u201d."]
        command = [*variables, *COMMAND, "join", *pasted]
        run.daemons.append(node := ExecutedNode(tmp_path / "log", directory, command))
        wait_for_merges(node)
        for process in (node.daemon(), *node.orphans()):
            assert invite[20:60] not in " ".join(process.cmdline())
        port = node.page.rpartition(":")[2]
        for asked in (["status", "--port", port], ["doctor", "--dir", str(directory)]):
            told = subprocess.check_output([*variables, *COMMAND, *asked], timeout=PATIENCE_S)
            assert b"small" in told
        node.leave()
        assert node.process.returncode == 0 and "learner stopped" not in node.words()
        log = (directory / LOG_FILE).read_text("utf-8")  # The brief output has no notes.
        assert "leaving" in log and "learner stopped" not in log
        assert (directory / "inner.safetensors").exists()


@needs_root_and("unshare", "mount")
def test_a_node_trains_and_leaves_as_process_1_of_a_bare_container(tmp_path: Path) -> None:
    """It has no HOME, no passwd entry, a read-only /tmp and 64 KiB of /dev/shm."""
    mounts = (
        'mount -t tmpfs -o size=64k shm /dev/shm && mount --bind "$0" "$0" && '
        "for each in /tmp /var/tmp; do "
        "mount --rbind $each $each && mount -o remount,bind,ro $each; done && "
        'cd "$0" && exec "$@"'
    )
    container = [
        *("unshare", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", mounts),
        *(str(tmp_path), "unshare", "--map-user=12345", "env", "-i", "TMPDIR=/tmp", *COMMAND),
    ]
    with running(tmp_path, SPEC) as run:
        command = [*container, "join", run.bootstrap_peer.invite]
        run.daemons.append(node := ExecutedNode(tmp_path / "log", tmp_path / ("n" * 80), command))
        wait_for_merges(node)
        [first_process] = psutil.Process(node.process.pid).children()
        first_process.terminate()
        assert node.process.wait(LEAVE_S) == 0
        assert "leaving" in node.words() and not (tmp_path / "~").exists()


@needs_root_and("mkfs.exfat", "mount.exfat-fuse", "losetup")
def test_a_script_and_its_node_train_and_export_on_exfat(tmp_path: Path) -> None:
    model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    p2pdiloco.new_run(model, tmp_path / "run.toml")

    def step() -> None:
        optimizer.zero_grad()
        model(torch.ones(4, 8)).square().mean().backward()
        optimizer.step()

    with exfat(tmp_path) as drive, running(tmp_path) as run:
        lacks = machine_checks.examine_disk(drive).lacks
        assert {machine_checks.SOCKETS, machine_checks.MODES, machine_checks.HARD_LINKS} < set(
            lacks
        )
        directory, invite = drive / "node", f"<{run.bootstrap_peer.invite}>."
        swarm = attach(model, optimizer, invite, directory=directory)
        try:
            train_until("a merge on disk", lambda: any(directory.glob("fragments/*/*.merge")), step)
        finally:
            swarm.close()
        assert not list(directory.glob("*.sock"))
        assert main(["export", str(drive / "model"), "--from", str(directory)]) == 0
