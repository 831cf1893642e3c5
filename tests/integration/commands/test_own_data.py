"""In a real run on own data, everybody learns a result, and no name or row leaves its machine."""

import re
from contextlib import ExitStack
from pathlib import Path

import pytest
from tiny_checkpoint import write_checkpoint

from benchmarks.harness.daemons import PATIENCE_S, NodeProcess, PagedDaemon, free_port, wait_until
from p2pdiloco_bootstrap.membership.invite import PREFIX
from p2pdiloco_daemon.cli.main import main

pytestmark = [
    pytest.mark.loopback,
    pytest.mark.slow,
]


def table(root: Path, secret: str, header: str, num_rows: int) -> str:
    """Writes a file that has the secret in its folder, its name and each row."""
    path = root / secret / f"{secret}.csv"
    path.parent.mkdir()
    rows = (f"{secret} {n},{('red', 'blue')[n % 2]}\n" for n in range(num_rows))
    path.write_text("".join([f"{header}\n", *rows]))
    return str(path)


def files_with(secret: str, *folders: Path) -> list[Path]:
    files = [path for folder in folders for path in folder.rglob("*") if path.is_file()]
    assert files
    return [path for path in files if secret.encode() in path.read_bytes()]


@pytest.mark.parametrize(
    ("adapter", "hides"),
    [("lora", False), pytest.param("none", True, marks=pytest.mark.exhaustive)],
)
def test_everybody_learns_a_result_and_nothing_else(
    tmp_path: Path, adapter: str, hides: bool
) -> None:
    words = [
        *("train", str(tmp_path / "ours.toml"), "--own-data", "--adapter", adapter),
        *("--model", str(write_checkpoint(tmp_path / "base")), "--end-tokens", "1500"),
        *("--data", table(tmp_path, "clinic", "text,category", 300)),
        *("--invite", "anna", "--wait-for", "2", "--dir", str(tmp_path / "peer")),
        *("--listen", "127.0.0.1", "--no-upnp", "--port", str(free_port()), "--status-port", "0"),
    ]
    options = ["--data", table(tmp_path, "lawsuit", "Message,Intent", 60)]
    if hides:
        options.append("--hide-result")
    with ExitStack() as stack:
        owner = PagedDaemon(tmp_path / "owner", words)
        stack.callback(owner.end)
        invite = owner.line_starting(PREFIX)
        mistaken = NodeProcess(tmp_path / "anna", invite, options=[*options, "--text-column=x"])
        stack.callback(mistaken.end)
        assert mistaken.process.wait(PATIENCE_S) == 2
        wait_until("the obstacle", lambda: "its own data is missing or cannot" in owner.words())
        anna = NodeProcess(tmp_path / "anna", invite, options=options)
        stack.callback(anna.end)
        assert anna.process.wait(PATIENCE_S) == 0, anna.words()
        assert owner.process.wait(PATIENCE_S) == 0, owner.words()

    assert "learns: column intent" in anna.words()
    [(before, after)] = re.findall(r"this node  training-set loss (\S+) -> (\S+),", anna.words())
    assert float(after) < float(before) and "first score" not in anna.words()
    assert (f"{before} -> {after}" in owner.words()) != hides
    assert ("has not shared a result" in owner.words()) == hides
    assert not re.search("the results of .*owner", owner.words()), "its list of members was stale"
    assert re.search(r"owner \S+ +held-out loss \d.* 30 examples", owner.words())

    assert main(["export", str(tmp_path / "annas"), "--from", str(anna.directory)]) == 0
    exports = tmp_path / "annas", tmp_path / "ours-model"
    assert not files_with("clinic", anna.directory, *exports)
    assert not files_with("lawsuit", tmp_path / "peer", *exports)
    assert "clinic" not in anna.words() and "lawsuit" not in owner.words()
