"""A friend with an empty home folder pastes the line that came with an invite, and trains.

uv really fetches, builds and installs p2pdiloco, from a git server on loopback. To need no package
index, it leaves out the libraries, which both people borrow from this environment.
"""

import os
import shutil
import subprocess
import sys
import sysconfig
import threading
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from git_clones import commit_all, git
from packaging.requirements import Requirement
from uv import find_uv_bin

from benchmarks.harness.daemons import PATIENCE_S, BootstrapProcess, NodeProcess
from benchmarks.harness.launchers import Executed
from p2pdiloco_daemon.system.processes.command import cli_command

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.exhaustive]

CHECKOUT = Path(__file__).parents[3]
PROJECT = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())["project"]


def pasting(line: str, environment: Mapping[str, str]) -> Executed:
    """Returns a launcher that runs the line in a shell, followed by the harness's options."""
    variables = [f"{name}={value}" for name, value in environment.items()]
    script = f'shift {len(cli_command("COMMAND"))}; cd; {line} "$@"'
    return Executed(wrapper=("env", "-i", *variables, "bash", "-c", script, "bash"))


def new_home(home: Path, libraries: Path) -> dict[str, str]:
    """Returns the environment of a person who has uv and git, and no p2pdiloco."""
    home.mkdir()
    programs = home.with_suffix(".bin")
    programs.mkdir()
    (programs / "uv").symlink_to(find_uv_bin())
    (programs / "git").symlink_to(shutil.which("git") or "")
    (programs / "python3.15").symlink_to(Path(sys.executable).resolve())
    (programs / "uv.toml").write_text("no-index = true\nno-build-isolation = true")
    borrowed = (Requirement(each).name for each in PROJECT["dependencies"])
    (programs / "borrowed.txt").write_text("\n".join(borrowed))
    return {
        "HOME": str(home),
        "PATH": f"{programs}:{os.defpath}",
        "PYTHONPATH": str(libraries),
        "UV_CONFIG_FILE": str(programs / "uv.toml"),
        "UV_EXCLUDE": str(programs / "borrowed.txt"),
        "OMP_NUM_THREADS": "1",
        "P2PDILOCO_RELAYS": "none",
    }


def link_libraries(folder: Path) -> Path:
    """Fills the folder with links to this environment's packages, apart from p2pdiloco."""
    folder.mkdir()
    for path in Path(sysconfig.get_path("purelib")).iterdir():
        if "p2pdiloco" not in path.name:
            (folder / path.name).symlink_to(path)
    return folder


def publish_checkout(folder: Path) -> str:
    """Makes a repository of the files that the package is built from, and returns its commit."""
    folder.mkdir()
    rules = (CHECKOUT / ".dockerignore").read_text().splitlines()
    for name in (rule[1:] for rule in rules if rule.startswith("!")):
        if (CHECKOUT / name).is_dir():
            ignored = shutil.ignore_patterns("__pycache__")
            shutil.copytree(CHECKOUT / name, folder / name, ignore=ignored)
        else:
            shutil.copy(CHECKOUT / name, folder / name)
    commit = commit_all(folder)
    git(folder, "gc", "--quiet")  # This also writes the index that a plain web server needs.
    return commit


@contextmanager
def serving(folder: Path) -> Iterator[int]:
    """Serves the folder on loopback, and yields the port."""
    handler = partial(SimpleHTTPRequestHandler, directory=folder)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


def test_the_printed_line_installs_the_owner_s_commit_and_joins(tmp_path: Path) -> None:
    libraries = link_libraries(tmp_path / "libraries")
    commit = publish_checkout(tmp_path / "public")
    with serving(tmp_path / "public") as port, ExitStack() as stack:
        # The owner installs as the README says, from a clone whose remote has a token.
        git(tmp_path, "clone", "--quiet", f"http://ann:token@127.0.0.1:{port}/.git", "clone")
        owners_home = new_home(tmp_path / "owner", libraries)
        install = ["uv", "tool", "install", "."]
        subprocess.run(
            install, cwd=tmp_path / "clone", env=owners_home, check=True, timeout=PATIENCE_S
        )
        launcher = pasting("~/.local/bin/p2pdiloco bootstrap", owners_home)
        owner = BootstrapProcess(tmp_path, launcher=launcher)
        stack.callback(owner.end)
        line = owner.line_starting("uv tool install")
        source = f"git+http://127.0.0.1:{port}/.git@{commit}"
        assert line.startswith(f"uv tool install {source} --python 3.15 && ")
        assert str(tmp_path) not in line

        friends_home = new_home(tmp_path / "friend", libraries)
        friend = NodeProcess(tmp_path / "node", launcher=pasting(line, friends_home))
        stack.callback(friend.end)
        friend.until("a merge", lambda status: any(f["version"] > 0 for f in status["fragments"]))
