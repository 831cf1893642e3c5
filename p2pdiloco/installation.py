"""Detects how p2pdiloco was installed, so that error messages suggest commands that work."""

import json
import os
import shlex
import sys
import tomllib
from importlib.machinery import PathFinder
from importlib.metadata import distribution, distributions, version
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from p2pdiloco.errors import install_command

PYTHON_VERSION = "3.15"
"""The Python that our install lines name. uv would otherwise keep that of an earlier installation.
"""

REASONING_GYM_VERSION = "0.1.25"
"""The version of that optional package which every member of a run with its questions needs."""

_ADVISED_PACKAGES = ("flash-linear-attention", "matplotlib", "reasoning-gym", "torchvision")
"""The packages that our messages tell a user to add, of which uv keeps no record."""


def is_uv_tool() -> bool:
    """Returns whether `uv tool install` has made this environment."""
    return Path(sys.prefix, "uv-receipt.toml").exists()


def is_pipx() -> bool:
    """Returns whether pipx has made this environment."""
    return Path(sys.prefix, "pipx_metadata.json").exists()


def source() -> str:
    """Returns the URL from which p2pdiloco was installed, or else the placeholder "SOURCE"."""
    origin = _origin()
    url = origin.get("url", "SOURCE")
    vcs = origin.get("vcs_info")
    if vcs:
        return f"{vcs['vcs']}+{url}@{vcs['commit_id']}"
    return str(url)


def repository() -> tuple[str, str] | None:
    """Returns the URL and the commit, if p2pdiloco was installed from the root of a git URL."""
    match _origin():
        case {"url": url, "vcs_info": {"vcs": "git", "commit_id": commit}, **rest}:
            return None if rest.get("subdirectory") else (url, commit)
    return None


def clone() -> Path | None:
    """Returns the git clone on this machine from which p2pdiloco was installed, if there is one."""
    url = urlsplit(_origin().get("url", ""))
    folder = Path(unquote(url.path))
    return folder if url.scheme == "file" and os.path.exists(folder / ".git") else None


def is_editable() -> bool:
    """Returns whether p2pdiloco runs from a checkout."""
    return bool(_origin().get("dir_info", {}).get("editable"))


def upgrade_command(package: str) -> str:
    """Returns the command that upgrades a package, even beyond the versions that we require."""
    newer = f"{package}>{version(package)}"
    if is_pipx():
        # `pipx inject` refuses a version that our requirements exclude.
        return shlex.join(["pipx", "runpip", Path(sys.prefix).name, "install", newer])
    if not is_uv_tool():
        return install_command(newer)
    install = ["uv", "tool", "install", "--python", PYTHON_VERSION, "--overrides", "-", source()]
    return f"echo {shlex.quote(newer)} | {shlex.join(install)}"


def advice_to_update() -> str:
    """Returns how to get the newest p2pdiloco from the source of this installation.

    It never names a source that a peer or an invite has supplied, since that would run their code.
    """
    folder = clone()
    remote = repository()
    if folder:
        pull = shlex.join(["git", "-C", str(folder), "pull"])
        editable = ["--editable"] if is_editable() else []
        command = f"{pull} && {_reinstall_command(*editable, str(folder))}"
    elif remote:
        url, _ = remote
        command = _reinstall_command(f"git+{url}")
    else:
        command = _reinstall_command("WHEEL")
        return f"to update p2pdiloco, ask the run's owner for a newer wheel, and run: {command}"
    return f"to update p2pdiloco, run: {command}"


def torch_command(backend: str) -> str | None:
    """Returns the command that gives a tool of uv another build of torch, such as "xpu"."""
    if not is_uv_tool():
        return None
    target = ["--editable", source()] if is_editable() else [source()]
    flags = ["--reinstall", "--torch-backend", backend, *_with_added_packages()]
    return shlex.join(["uv", "tool", "install", *flags, *target])


def _reinstall_command(*target: str) -> str:
    """Returns the command that replaces p2pdiloco by `target`, with this installation's tool."""
    only_ours = ["--reinstall-package", "p2pdiloco"]
    if is_uv_tool():
        install = ["uv", "tool", "install", *only_ours, *_with_added_packages()]
    elif is_pipx():
        install = ["pipx", "install", "--force"]
    elif PathFinder.find_spec("pip") is None:
        install = ["uv", "pip", "install", "--python", sys.executable, *only_ours]
    else:
        install = [sys.executable, "-m", "pip", "install", "--upgrade"]
    return shlex.join([*install, *target])


def _with_added_packages() -> list[str]:
    """Returns the flags that keep what was added to a tool of uv, which would remove it."""
    receipt = tomllib.loads(Path(sys.prefix, "uv-receipt.toml").read_text(encoding="utf-8"))
    added = {name: name for name in _ADVISED_PACKAGES if any(distributions(name=name))}
    for each in receipt.get("tool", {}).get("requirements", ()):
        if each.keys() <= {"name", "specifier"} and each["name"] != "p2pdiloco":
            added[each["name"]] = each["name"] + each.get("specifier", "")
    return [word for requirement in added.values() for word in ("--with", requirement)]


def _origin() -> dict[str, Any]:
    """Returns what the installer has recorded about the source, as in PEP 610."""
    return dict(json.loads(distribution("p2pdiloco").read_text("direct_url.json") or "{}"))
