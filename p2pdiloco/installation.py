"""Detects how p2pdiloco was installed, so that error messages suggest commands that work."""

import json
import shlex
import sys
from importlib.metadata import distribution, version
from pathlib import Path
from typing import Any

from p2pdiloco.errors import install_command


def is_uv_tool() -> bool:
    """Returns whether `uv tool install` has made this environment."""
    return Path(sys.prefix, "uv-receipt.toml").exists()


def source() -> str:
    """Returns the URL from which p2pdiloco was installed, or else the placeholder "SOURCE"."""
    origin = _origin()
    url = origin.get("url", "SOURCE")
    vcs = origin.get("vcs_info")
    if vcs:
        return f"{vcs['vcs']}+{url}@{vcs['commit_id']}"
    return str(url)


def is_editable() -> bool:
    """Returns whether p2pdiloco runs from a checkout."""
    return bool(_origin().get("dir_info", {}).get("editable"))


def upgrade_command(package: str) -> str:
    """Returns the command that upgrades a package, even beyond the versions that we require."""
    newer = f"{package}>{version(package)}"
    if Path(sys.prefix, "pipx_metadata.json").exists():
        # `pipx inject` refuses a version that our requirements exclude.
        return shlex.join(["pipx", "runpip", Path(sys.prefix).name, "install", newer])
    if not is_uv_tool():
        return install_command(newer)
    python = f"{sys.version_info.major}.{sys.version_info.minor}"
    install = ["uv", "tool", "install", "--python", python, "--overrides", "-", source()]
    return f"echo {shlex.quote(newer)} | {shlex.join(install)}"


def _origin() -> dict[str, Any]:
    """Returns what the installer has recorded about the source, as in PEP 610."""
    return dict(json.loads(distribution("p2pdiloco").read_text("direct_url.json") or "{}"))
