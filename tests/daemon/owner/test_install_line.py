"""The line that installs and joins names the owner's code, and nothing private."""

import json
import re
import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest
from git_clones import commit_all, git

from p2pdiloco import installation
from p2pdiloco.spec import DataSpec, ModelSpec, RlSpec, RunSpec
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import make_invite
from p2pdiloco_daemon.cli.pasted_invite import with_whole_invite
from p2pdiloco_daemon.owner import install_line
from p2pdiloco_daemon.owner.bootstrap_peer import messages
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeerOptions
from p2pdiloco_daemon.owner.bootstrap_peer.options import BootstrapOptions
from p2pdiloco_daemon.owner.install_line import OwnSource, find_own_source, shareable_url

URL = "https://example.org/ann/p2pdiloco.git"
SOURCE = OwnSource(f"git+{URL}@1f")
SPEC = RunSpec(name="a")
OWNER = Identity.generate()
INVITES = {
    name: make_invite(
        OWNER, "0" * 32, ["/ip4/127.0.0.1/tcp/1"], 1, Identity.generate(), invitee=name
    )
    for name in ("anna", "ben")
}
PACKAGES = ("p2pdiloco", "bootstrap/p2pdiloco_bootstrap", "daemon/p2pdiloco_daemon")


def record_origin(monkeypatch: pytest.MonkeyPatch, **origin: object) -> None:
    installed = SimpleNamespace(read_text=lambda _: json.dumps(origin))
    monkeypatch.setattr(installation, "distribution", lambda _: installed)


@pytest.fixture
def clone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A pushed clone with a token in its remote, whose packages are installed as copies."""
    folder = tmp_path / "my clone"
    for package in PACKAGES:
        (folder / package).mkdir(parents=True)
        (folder / package / "__init__.py").write_text(f"# {package}")
        shutil.copytree(folder / package, tmp_path / "site" / Path(package).name)
    commit_all(folder)
    git(folder, "remote", "add", "origin", URL.replace("//", "//ann:token@"))
    git(folder, "update-ref", "refs/remotes/origin/main", "HEAD")
    record_origin(monkeypatch, url=folder.as_uri(), dir_info={})
    monkeypatch.setattr(install_line, "files", lambda name: tmp_path / "site" / name)
    return folder


def assert_asks_for_a_wheel(reason: str) -> None:
    source = find_own_source()
    [sentence] = source.notes(is_script=False)
    assert reason in sentence and "send them a wheel" in sentence and "/" not in sentence
    assert source.join_lines(INVITES["anna"], SPEC) == []


@pytest.mark.parametrize(
    ("url", "shared"),
    [
        (URL, URL),
        ("https://token@example.org/a", "https://example.org/a"),
        ("http://ann:p@ss#?@example.org:81/~ann/a", "http://example.org:81/~ann/a"),
        ("git@github.com:ann/a.git", "https://github.com/ann/a.git"),
        ("ssh://git@codeberg.org/ann/a", "https://codeberg.org/ann/a"),
        ("https://ann:12/34@example.org/a", None),
        ("https://example.org/a?token=1", None),
        ("https://example.org/$(reboot)", None),
        ("https://example.org/a\x1b[2J", None),
        ("ann@desktop:/home/ann/a", None),
        ("ssh://git@desktop/home/ann/a", None),
        ("git@github.com.example.org:ann/a", None),
        ("file:///home/ann/a", None),
        ("/home/ann/a", None),
        ("../a", None),
    ],
)
def test_only_a_web_address_is_shared_and_without_credentials(url: str, shared: str | None) -> None:
    assert shareable_url(url) == shared


def test_an_installation_from_a_git_url_names_its_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    vcs = {"vcs": "git", "commit_id": "1f", "requested_revision": "main"}
    record_origin(monkeypatch, url=URL.replace("//", "//token@"), vcs_info=vcs)
    assert find_own_source() == SOURCE


@pytest.mark.parametrize(
    "origin",
    [
        {},
        {"url": "file:///home/ann/a.whl", "archive_info": {}},
        {"url": "https://example.org/secret/a.whl", "archive_info": {}},
        {"url": "file:///home/ann/deleted", "dir_info": {}},
        {"url": "file:///home/ann/a.git", "vcs_info": {"vcs": "git", "commit_id": "1f"}},
    ],
)
def test_any_other_installation_says_what_to_send(
    origin: dict[str, object], monkeypatch: pytest.MonkeyPatch
) -> None:
    record_origin(monkeypatch, **origin)
    assert_asks_for_a_wheel("does not come from a git repository on the web")


def test_a_clone_names_its_origin_whatever_else_lies_in_it(clone: Path) -> None:
    (clone / "chats.toml").touch()
    git(clone, "remote", "add", "backup", "https://example.org/private")
    git(clone, "update-ref", "refs/remotes/backup/main", "HEAD")
    assert find_own_source() == OwnSource(f"git+{URL}@{git(clone, 'rev-parse', 'HEAD')}")


def test_a_commit_is_named_only_with_a_remote_that_has_it(clone: Path) -> None:
    commit = commit_all(clone)
    assert_asks_for_a_wheel("is not pushed")
    git(clone, "remote", "add", "fork", "git@github.com:ann/a")
    git(clone, "update-ref", "refs/remotes/fork/mine", commit)
    assert find_own_source() == OwnSource(f"git+https://github.com/ann/a@{commit}")


def test_a_remote_on_this_machine_is_not_named(clone: Path) -> None:
    git(clone, "remote", "set-url", "origin", clone.parent)
    assert_asks_for_a_wheel("has no remote on the web")


@pytest.mark.parametrize("module", ["__init__.py", "never_added.py"])
@pytest.mark.parametrize("package", PACKAGES)
def test_changed_code_is_not_passed_off_as_the_commit(
    package: str, module: str, clone: Path
) -> None:
    (clone.parent / "site" / Path(package).name / module).write_text("changed")
    assert_asks_for_a_wheel("differs from the commit")


def test_a_commit_that_was_pulled_after_the_installation_is_not_named(clone: Path) -> None:
    (clone / "p2pdiloco/new.py").touch()
    git(clone, "update-ref", "refs/remotes/origin/main", commit_all(clone))
    assert_asks_for_a_wheel("differs from the commit")


def test_a_machine_without_git_says_so(clone: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(clone))
    assert_asks_for_a_wheel("`git remote` fails")


def test_a_shell_gives_each_program_its_arguments_unchanged(tmp_path: Path) -> None:
    commands = tmp_path / "a home"
    commands.mkdir()
    (commands / "p2pdiloco").symlink_to(shutil.which("echo") or "")
    uv = 'uv() { if [ "$2" = dir ]; then echo "$PWD"; else echo "$3"; fi; }'
    requirement = "git+https://example.org/a b;'$HOME'@1f"
    _, line = OwnSource(requirement).join_lines(INVITES["anna"], SPEC)
    said = subprocess.check_output(["sh", "-c", uv + line], cwd=commands, text=True)
    installed, joined = said.splitlines()
    assert installed == requirement
    assert with_whole_invite(joined.split()) == ["join", INVITES["anna"]]


def test_the_line_replaces_an_installation_with_an_older_python() -> None:
    _, line = SOURCE.join_lines(INVITES["anna"], SPEC)
    pinned = (Path(__file__).parents[3] / ".python-version").read_text().strip()
    assert f" --python {pinned} && " in line


def test_a_run_on_own_data_asks_for_the_file() -> None:
    spec = SPEC.model_copy(update={"data": DataSpec.model_construct(source="own")})
    _, line = SOURCE.join_lines(INVITES["anna"], spec)
    assert line.endswith(" --data FILE_OR_FOLDER\n")


def test_the_line_installs_the_package_of_the_run_s_environment() -> None:
    rl = RlSpec.model_construct(environment="reasoning-gym:chain_sum")
    heading, line = SOURCE.join_lines(INVITES["anna"], SPEC.model_copy(update={"rl": rl}))
    assert " --with reasoning-gym==0.1.25 && " in line
    assert "WSL" in heading


def test_a_script_s_run_is_installed_with_pip_and_not_joined() -> None:
    spec = SPEC.model_copy(update={"model": ModelSpec.model_construct(module="a.safetensors")})
    assert SOURCE.join_lines(INVITES["anna"], spec) == []
    [note] = SOURCE.notes(is_script=True)
    assert note.endswith(f": pip install git+{URL}@1f")


@pytest.mark.parametrize("source", [SOURCE, OwnSource(obstacle="yours is a wheel")])
def test_a_script_finds_each_invite_once_and_on_a_line_of_its_own(
    source: OwnSource, tmp_path: Path
) -> None:
    signed: SignedSpec = SimpleNamespace(spec=SPEC)  # type: ignore[assignment]
    options = BootstrapPeerOptions(
        flags=BootstrapOptions(dir=tmp_path), run=signed, owner=OWNER, say=print, source=source
    )
    said = messages.renewed_invites(options, INVITES)
    assert re.findall(r"p2pdiloco:\S+", said) == list(INVITES.values())
    assert [line for line in said.splitlines() if "p2pdiloco:" in line] == list(INVITES.values())
    assert said.count("uv tool install") == (len(INVITES) if source.requirement else 1)
