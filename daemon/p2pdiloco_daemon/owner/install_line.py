"""Words the line with which a friend installs the owner's own p2pdiloco, and joins the run.

The owner sends that line to other people, so it holds no credentials and no path of this machine.
Only git's local records are read, and no remote is contacted.
"""

import re
import shlex
import subprocess
from dataclasses import dataclass
from importlib.resources import files
from pathlib import Path

from p2pdiloco import installation
from p2pdiloco.errors import UserError
from p2pdiloco.spec import RunSpec
from p2pdiloco_bootstrap.membership.invite import PREFIX

GIT_TIMEOUT_S = 5.0
"""The time limit for one git command. They take milliseconds, unless the disk hangs."""

_PREFIX_IN_LINE = "P2PDiLoCo:"
"""`join` reads an invite's prefix in any case. With this spelling, a script that searches the
output for `PREFIX` finds each invite once, and on a line of its own."""
_UV_PYTHON = ("--python", installation.PYTHON_VERSION)
_PACKAGE_FOLDERS = ("p2pdiloco", "bootstrap/p2pdiloco_bootstrap", "daemon/p2pdiloco_daemon")
_WEB_URL = re.compile(
    r"(?P<scheme>https?)://([^/]*@)?(?P<host>[\w.-]+(:\d+)?)/(?P<path>[\w.~%+/-]+)", re.ASCII
)
_FORGE_SSH_URL = re.compile(
    r"(ssh://)?git@(?P<host>github\.com|gitlab\.com|codeberg\.org|bitbucket\.org)[:/]"
    r"(?P<path>[\w./-]+)",
    re.ASCII,
)
"""Matches the SSH URLs of hosts that serve the same path over HTTPS, for which friends need no key.
Any other SSH URL names a login and a folder, which may be on this machine."""


@dataclass(frozen=True, slots=True)
class OwnSource:
    """Where friends get the code that this process runs."""

    requirement: str | None = None
    """The argument for an installer, `git+URL@COMMIT`."""
    obstacle: str | None = None
    """Why there is no such argument."""

    def join_lines(self, invite: str, spec: RunSpec) -> list[str]:
        """Returns the line that installs and joins, with its heading, if there can be one."""
        if self.requirement is None or spec.model.module:
            return []
        words = ["uv", "tool", "install", self.requirement, *_UV_PYTHON]
        if spec.rl and spec.rl.environment.startswith("reasoning-gym:"):
            words += ["--with", f"reasoning-gym=={installation.REASONING_GYM_VERSION}"]
        install = shlex.join(words)
        # In a new home, uv's folder of commands is not on the PATH yet.
        join = f'"$(uv tool dir --bin)/p2pdiloco" join {invite.replace(PREFIX, _PREFIX_IN_LINE)}'
        if spec.data.source == "own":
            join += " --data FILE_OR_FOLDER"
        heading = (
            "or send this line, which installs your p2pdiloco and joins; it needs git and uv, "
            "and on Windows WSL:"
        )
        return [heading, f"\n{install} && {join}\n"]

    def notes(self, *, is_script: bool) -> list[str]:
        """Returns the sentence that says what to send, for invites that have no `join_lines`."""
        if self.requirement is None:
            with_uv = shlex.join(["uv", "tool", "install", "WHEEL", *_UV_PYTHON])
            install = "pip install WHEEL" if is_script else with_uv
            what_to_send = (
                f"friends need p2pdiloco too, and {self.obstacle}, so send them a wheel for "
                f"`{install}` (`uv build --wheel` makes one in the source folder)"
            )
            return [what_to_send]
        if is_script:
            install = shlex.join(["pip", "install", self.requirement])
            return [f"friends install your p2pdiloco in their script's environment with: {install}"]
        return []


def find_own_source() -> OwnSource:
    """Returns the source of this installation, as far as friends can use it. This blocks."""
    clone = installation.clone()
    try:
        url, commit = _pushed_commit(clone) if clone else _recorded_commit()
    except UserError as error:
        return OwnSource(obstacle=str(error))
    return OwnSource(f"git+{url}@{commit}")


def shareable_url(url: str) -> str | None:
    """Returns a repository's web address without credentials, or None if none is known."""
    if match := _WEB_URL.fullmatch(url):
        return match.expand(r"\g<scheme>://\g<host>/\g<path>")
    if match := _FORGE_SSH_URL.fullmatch(url):
        return match.expand(r"https://\g<host>/\g<path>")
    return None


def _recorded_commit() -> tuple[str, str]:
    """Returns the web address and the commit that the installer has recorded, or raises
    UserError."""
    url, commit = installation.repository() or ("", "")
    shareable = shareable_url(url)
    if shareable is None:
        raise UserError("yours does not come from a git repository on the web")
    return shareable, commit


def _pushed_commit(clone: Path) -> tuple[str, str]:
    """Returns the web address of a remote that has the clone's commit, and that commit.

    Raises UserError if there is no such remote, or if this process runs other code.
    """
    remotes = sorted(_git(clone, "remote").split(), key=lambda name: name != "origin")
    urls = {name: shareable_url(_git(clone, "remote", "get-url", "--", name)) for name in remotes}
    if not any(urls.values()):
        raise UserError("your clone has no remote on the web")
    commit = _git(clone, "rev-parse", "HEAD")
    if not all(_runs_committed_code(clone, commit, folder) for folder in _PACKAGE_FOLDERS):
        raise UserError("yours differs from the commit that your clone is at")
    for name, url in urls.items():
        if url and _git(clone, "for-each-ref", "--contains", commit, f"refs/remotes/{name}/"):
            return url, commit
    raise UserError("your clone's commit is not pushed")


def _runs_committed_code(clone: Path, commit: str, folder: str) -> bool:
    """Returns whether the installed package has the commit's files, and no other modules.

    `git status` cannot tell, since the clone may have been edited or pulled after the installation.
    """
    installed = Path(str(files(Path(folder).name)))
    listing = _git(clone, "ls-tree", "-r", "-z", f"{commit}:{folder}")
    hashes = {installed / name: blob for blob, name in re.findall(r"(\w+)\t([^\0]+)", listing)}
    has_uncommitted_module = any(path not in hashes for path in installed.rglob("*.py"))
    if has_uncommitted_module or not all(path.is_file() for path in hashes):
        return False
    return _git(clone, "hash-object", "--", *hashes).split() == list(hashes.values())


def _git(clone: Path, *arguments: str | Path) -> str:
    """Returns the output of a git command in the clone. Raises UserError, which names no path."""
    try:
        done = subprocess.run(
            ["git", "-C", clone, *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            timeout=GIT_TIMEOUT_S,
            check=True,
        )
    except (OSError, subprocess.SubprocessError) as error:
        raise UserError(f"`git {arguments[0]}` fails in your clone") from error
    return done.stdout.strip()
