"""The samples of whole runs that `tests/fixtures/record_samples.py` has stored, and their people.

A sample is a folder with `sample.json` and each person's home folder. A home has the working folder
`project/`, and the data directory with the person's peers. The keys in it were made for the sample.
"""

import hashlib
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path

from pydantic import BaseModel
from safetensors import deserialize

from benchmarks.harness.daemons import LEAVE_S, PATIENCE_S, wait_until
from benchmarks.harness.launchers import LOOPBACK, Machine
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.system.processes.command import cli_command

FIXTURES = Path(__file__).parents[1] / "fixtures"
DESCRIPTION = "sample.json"
RECORDED_IN = Path("/mnt/sample")
"""Where each sample lay while it was recorded. Its files have absolute paths that begin so."""

PEER_PORT = 22700
PAGE_PORTS = {"owner": 22701, "anna": 22702, "bob": 22703, "carol": 22704}
"""The stored invites and options name fixed ports, so a sample runs in a network namespace."""

NODE_OPTIONS = "--listen 127.0.0.1:0 --no-upnp --threads 1"
AMENDED_OUTER_RATE = 0.25

_INTERRUPTIBLE = ("env", "--default-signal=INT")
"""A shell's background job ignores SIGINT, and so would a script that it starts."""


class Export(BaseModel, frozen=True):
    """The weights that the release has exported from one directory."""

    directory: str
    """Relative to the sample."""
    options: str
    digests: dict[str, str]
    """The result of `weight_digests`, for an export under `portable_rounding`."""

    def arguments(self, root: Path, out: Path) -> list[str]:
        source = ["--from", str(root / self.directory)]
        return ["export", str(out), *source, "--no-evaluate", *shlex.split(self.options)]


class Sample(BaseModel, frozen=True):
    """The contents of `sample.json`."""

    run_id: str
    is_finished: bool
    tokens_merged: int
    """The progress of the run, shortly before it stopped."""
    commands: dict[str, str]
    """What the owner and each member in good standing type to go on."""
    unused_invite: str | None = None
    exports: tuple[Export, ...] = ()


@dataclass(frozen=True)
class Person:
    """Somebody who types commands in the working folder. Their output is appended to `log`."""

    root: Path
    name: str
    machine: Machine = LOOPBACK
    wrapper: Sequence[str] = ()
    """The words before each command, which select a release's code."""

    @property
    def home(self) -> Path:
        return self.root / self.name

    @property
    def project(self) -> Path:
        return self.home / "project"

    @property
    def log(self) -> Path:
        return self.root / f"{self.name}.log"

    def join_command(self, invite: str) -> str:
        return f"p2pdiloco join {invite} {NODE_OPTIONS} --port {PAGE_PORTS[self.name]}"

    @contextmanager
    def running(self, command: str) -> Iterator[subprocess.Popen[bytes]]:
        """Starts a line that begins with `p2pdiloco` or `python`, and presses Ctrl-C on exit."""
        program, *words = shlex.split(command)
        arguments = {"p2pdiloco": cli_command(*words), "python": [sys.executable, *words]}[program]
        variables = {"HOME": str(self.home), "XDG_DATA_HOME": "", "PYTHONUNBUFFERED": "1"}
        self.project.mkdir(parents=True, exist_ok=True)
        with self.log.open("ab") as log:
            process = subprocess.Popen(
                [*self.machine.prefix, *_INTERRUPTIBLE, *self.wrapper, *arguments],
                cwd=self.project,
                env=os.environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        try:
            yield process
        except AssertionError as error:
            error.add_note(f"{self.name} has seen:\n{self.log.read_text()[-4000:]}")
            raise
        finally:
            process.send_signal(signal.SIGINT)
            try:
                process.wait(LEAVE_S)
            finally:
                process.kill()
                process.wait()

    def run(self, command: str, exit_status: int = 0) -> str:
        """Waits for the command to end with this status, and returns what was printed meanwhile."""
        start = self.log.stat().st_size if self.log.exists() else 0
        with self.running(command) as process:
            assert process.wait(PATIENCE_S) == exit_status, command
        return self.log.read_bytes()[start:].decode()

    def until(
        self, process: subprocess.Popen[bytes], what: str, holds: Callable[[JsonObject], object]
    ) -> JsonObject:
        """Returns the first status of the person's page that meets the condition."""

        def look() -> JsonObject | None:
            assert process.poll() is None, f"{self.name}'s command has ended before {what}"
            status = self.machine.call(self._status)
            return status if status and holds(status) else None

        return wait_until(f"{self.name}: {what}", look)

    def _status(self) -> JsonObject | None:
        url = f"http://127.0.0.1:{PAGE_PORTS[self.name]}/api/status"
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with suppress(OSError, HTTPException), opener.open(url, timeout=5) as response:
            status: JsonObject = json.load(response)
            return status
        return None


def stored_samples() -> dict[str, Path]:
    """Returns the folder of each sample by a name such as `0.8.0/vision`."""
    folders = sorted(path.parent for path in FIXTURES.glob(f"*/samples/*/{DESCRIPTION}"))
    return {f"{folder.parents[1].name}/{folder.name}": folder for folder in folders}


def read_sample(folder: Path) -> Sample:
    return Sample.model_validate_json((folder / DESCRIPTION).read_bytes())


def restore_sample(folder: Path, root: Path) -> Sample:
    """Copies a sample to `root`, as if it had been recorded there.

    git keeps neither modes nor times. So the keys are made private again, and all files get one
    time, lest the data look newer than the run.
    """
    shutil.copytree(folder, root)
    copied_at = root.stat().st_ctime
    for path in filter(Path.is_file, root.rglob("*")):
        content = path.read_bytes()
        if bytes(RECORDED_IN) in content:
            path.write_bytes(content.replace(bytes(RECORDED_IN), bytes(root)))
        if path.suffix == ".key":
            path.chmod(0o600)
        os.utime(path, (copied_at, copied_at))
    return read_sample(root)


def weight_digests(export: Path) -> dict[str, str]:
    """Returns a SHA-256 for each safetensors file, of its tensors' names, types and values."""
    digests = {}
    for path in sorted(export.rglob("*.safetensors")):
        digest = hashlib.sha256()
        tensors = deserialize(path.read_bytes())  # type: ignore[no-untyped-call]
        for name, tensor in sorted(tensors):
            digest.update(json.dumps([name, tensor["dtype"], tensor["shape"]]).encode())
            digest.update(tensor["data"])
        digests[str(path.relative_to(export))] = digest.hexdigest()
    return digests


def versions(status: JsonObject) -> list[int]:
    return [fragment["version"] for fragment in status["fragments"]]


def tokens_merged(status: JsonObject) -> int:
    count: int = (status["completion"] or {}).get("tokens_merged") or 0
    return count
