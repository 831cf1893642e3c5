"""Does one line install p2pdiloco without a checkout, and how much does it download?

    python -m benchmarks.install

It needs git, pipx and uv on the PATH. Each case installs the committed HEAD, from its git URL or as
a wheel built from the sdist, into a scratch folder, with the lines of docs/how-to/install.md. It
takes the newest versions that pyproject.toml allows. The tools' caches are used, and nothing is
compiled to bytecode. Then, with a new HOME and in an empty folder, a demo of two nodes runs until
it has merged, and is ended with Ctrl-C. It must succeed, serve its page and leave the folder empty.
Last, the command that error messages give for adding a package must work.

Downloads are the sizes that PyPI lists for the files that uv resolves, whatever is cached.
Cases that are stored are skipped.
"""

import argparse
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import time
import tomllib
import urllib.request
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.harness.reporting import REPOSITORY, RESULTS, read_json, table, write, write_json

RESULT = RESULTS / "install"
CPU_TORCH = "torch==2.16.0+cpu"
CPU_INDEX = "https://download.pytorch.org/whl/cpu"
DEADLINE_S = 1800.0
"""For one step: the CUDA build of torch is some GB."""

PLATFORMS = {
    "Linux x86-64": "x86_64-manylinux_2_28",
    "Linux arm64": "aarch64-manylinux_2_28",
    "macOS 14, Apple silicon": "aarch64-apple-darwin",
}
_CUDA = re.compile(r"nvidia-|cuda-|triton$")
_VERSIONS = (
    "import importlib.metadata as m, platform;"
    "print(platform.python_version(), m.version('torch'), m.version('transformers'))"
)
_HINT = "from p2pdiloco.errors import *; print(install_command('iniconfig'))"


@dataclass(frozen=True, slots=True)
class Case:
    tool: str
    source: str
    is_cpu: bool
    """Else the torch that PyPI gives."""

    @property
    def name(self) -> str:
        return f"{self.tool}, {self.source}"


CASES = (
    Case("uv tool", "wheel", is_cpu=False),
    Case("pipx", "wheel", is_cpu=True),
    Case("pip", "git", is_cpu=True),
    Case("pipx", "git", is_cpu=True),
    Case("pip", "wheel", is_cpu=True),
    Case("uv tool", "git", is_cpu=False),
)
"""Each tool with each source; between them, both builds of torch."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cpu-index", default=CPU_INDEX, help="a mirror of %(default)s")
    parser.add_argument("--port", type=int, default=8700, help="the first of two for the demo")
    arguments = parser.parse_args()
    result = read_json(RESULT)
    cases = result.setdefault("cases", {})
    for case in CASES:
        if case.name not in cases:
            with tempfile.TemporaryDirectory(prefix="p2pdiloco-install-") as scratch:
                cases[case.name] = measure(case, Path(scratch), arguments)
            print(case.name, cases[case.name], flush=True)
            write_json(RESULT, result, {"case": case, "cpu_torch": CPU_TORCH}, case.name)
    result["downloads"] = {name: download(platform) for name, platform in PLATFORMS.items()}
    result["tools"] = {tool: run(tool, "--version").split("(")[0] for tool in ("uv", "pipx")}
    write(RESULT, result, report(result), {"platforms": PLATFORMS}, "downloads")


def measure(case: Case, scratch: Path, arguments: argparse.Namespace) -> dict[str, Any]:
    variables = {
        **{name: str(scratch / "bin") for name in ("PIPX_BIN_DIR", "UV_TOOL_BIN_DIR")},
        **{name: str(scratch / name) for name in ("PIPX_HOME", "PIPX_MAN_DIR", "UV_TOOL_DIR")},
        "PIP_COMPILE": "0",
    }
    python = sys.executable
    if case.tool == "pip":
        run(python, "-m", "venv", str(scratch))
    line = install_line(case, source_of(case, scratch), python, scratch, arguments.cpu_index)
    run(*line, variables=variables)
    command = scratch / "bin" / "p2pdiloco"
    environment = command.resolve().parents[1]
    installed = str(environment / "bin" / "python")
    disk_bytes = sum(path.lstat().st_size for path in (environment / "lib").rglob("*"))
    outcome = demo(command, scratch, arguments.port)
    run(*shlex.split(run(installed, "-P", "-c", _HINT)), variables=variables)
    run(installed, "-P", "-c", "import iniconfig")
    versions = run(installed, "-P", "-c", _VERSIONS).split()
    return {
        **dict(zip(("python", "torch", "transformers"), versions, strict=True)),
        "disk_bytes": disk_bytes,
        **{name: outcome[name] for name in ("merges", "loss_before", "loss_after")},
    }


def source_of(case: Case, scratch: Path) -> str:
    if case.source == "git":
        return f"git+{REPOSITORY.as_uri()}"
    run("git", "clone", "--quiet", str(REPOSITORY), str(scratch / "clone"))
    run("uv", "build", "--out-dir", str(scratch / "dist"), str(scratch / "clone"))
    return str(next((scratch / "dist").glob("*.whl")))


def install_line(case: Case, source: str, python: str, scratch: Path, index: str) -> list[str]:
    if case.tool == "uv tool":
        return ["uv", "tool", "install", source, "--python", python]
    if case.tool == "pipx":
        cpu = ["--backend=pip", "--preinstall", CPU_TORCH, f"--pip-args=--extra-index-url={index}"]
        return ["pipx", "install", source, "--python", python, *(cpu if case.is_cpu else ())]
    cpu = [CPU_TORCH, f"--extra-index-url={index}"]
    return [str(scratch / "bin" / "pip"), "install", source, *(cpu if case.is_cpu else ())]


def demo(command: Path, scratch: Path, port: int) -> dict[str, Any]:
    """Returns the demo's outcome."""
    home, folder, log = scratch / "home", scratch / "empty", scratch / "demo.log"
    home.mkdir()
    folder.mkdir()
    line = [str(command), "demo", "--nodes", "2", "--port", str(port), "--json"]
    bare = {"HOME": str(home), "PATH": os.defpath, "P2PDILOCO_RELAYS": "none"}
    with (
        log.open("wb") as output,
        subprocess.Popen(line, cwd=folder, env=bare, stdout=output, stderr=output) as process,
    ):
        try:
            deadline = time.monotonic() + DEADLINE_S
            while not (has_trained(port) and has_trained(port + 1)):
                assert process.poll() is None and time.monotonic() < deadline, log.read_text()
                time.sleep(1)
            files = re.findall(r'="/([^"]+\.(?:js|css|svg))"', fetch(port, "").decode())
            assert files and all(fetch(port, file) for file in files)
            process.send_signal(signal.SIGINT)
            assert process.wait(DEADLINE_S) == 0, log.read_text()
        finally:
            process.kill()
    assert not list(folder.iterdir()), "the demo wrote into the working directory"
    outcome: dict[str, Any] = json.loads(log.read_text().splitlines()[-1])
    assert outcome["loss_after"] < outcome["loss_before"]
    return outcome


def has_trained(port: int) -> bool:
    with suppress(OSError):
        fragments = json.loads(fetch(port, "api/status"))["fragments"]
        return bool(fragments) and all(fragment["version"] >= 2 for fragment in fragments)
    return False


def fetch(port: int, path: str) -> bytes:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{port}/{path}", timeout=30) as response:
        return bytes(response.read())


def download(platform: str) -> dict[str, int]:
    """Bytes by kind of package; of several suitable wheels the largest counts."""
    lock = run(
        *("uv", "pip", "compile", "--format=pylock.toml", str(REPOSITORY / "pyproject.toml")),
        *(f"--python={sys.executable}", f"--python-platform={platform}"),
        variables={"MACOSX_DEPLOYMENT_TARGET": "14.0"},
    )
    sizes = {"torch": 0, "cuda": 0, "others": 0}
    for package in tomllib.loads(lock)["packages"]:
        name = package["name"]
        kind = "torch" if name == "torch" else "cuda" if _CUDA.match(name) else "others"
        sizes[kind] += max(file["size"] for file in package.get("wheels") or [package["sdist"]])
    return sizes


def run(*command: str, variables: Mapping[str, str] | None = None) -> str:
    environment = {**os.environ, **(variables or {})}
    done = subprocess.run(
        command, env=environment, capture_output=True, text=True, timeout=DEADLINE_S
    )
    assert done.returncode == 0, f"{shlex.join(command)}\n{done.stdout}{done.stderr}"
    return done.stdout.strip()


def report(result: dict[str, Any]) -> str:
    installs = table(
        ["Tool, source", "Python", "torch", "transformers", "Disk", "Merges", "Held-out loss"],
        [
            [
                *(name, case["python"], case["torch"], case["transformers"]),
                f"{case['disk_bytes'] / 1e9:.1f} GB",
                case["merges"],
                f"{case['loss_before']:.2f} to {case['loss_after']:.2f}",
            ]
            for name, case in result["cases"].items()
        ],
    )
    downloads = table(
        ["Download from PyPI", "torch", "CUDA libraries", "Other packages", "Total"],
        [
            [name, *(f"{size / 1e6:,.0f} MB" for size in (*sizes.values(), sum(sizes.values())))]
            for name, sizes in result["downloads"].items()
        ],
    )
    return f"# Installing without a checkout\n\n{installs}\n\n{downloads}"


if __name__ == "__main__":
    main()
