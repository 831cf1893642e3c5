"""`train` ends although its export hangs in the score for the model card."""

import asyncio
import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from p2pdiloco.spec import AdapterSpec, RunSpec
from p2pdiloco_daemon.cli.main import build_parser
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import (
    MemberEntry,
    MembersFile,
    write_members,
)
from p2pdiloco_daemon.storage.files import write_json
from p2pdiloco_daemon.system.processes import forked_command, watchdog
from p2pdiloco_daemon.workflows.train import export as train_export


def test_an_export_that_hangs_after_it_has_written_is_ended(tmp_path, monkeypatch, capsys) -> None:
    for module, name in ((train_export, "POLL_S"), (watchdog, "POLL_S"), (watchdog, "STOPPED_S")):
        monkeypatch.setattr(module, name, 0.05)
    command = ["sh", "-c", 'touch "$0/README.md"; kill -STOP $$', str(tmp_path)]
    monkeypatch.setattr(forked_command, "cli_command", lambda *_: command)
    assert asyncio.run(train_export._call(["export", str(tmp_path)], None)) == -signal.SIGKILL
    assert f"the model is in {tmp_path}" in capsys.readouterr().out


def test_a_second_try_is_exported_beside_the_first(tmp_path) -> None:
    (out := tmp_path / "out").mkdir()
    (out / "README.md").write_text("---\ntags:\n- p2pdiloco\n---\n")
    export = train_export.FinalExport(file=tmp_path / "a.toml", directory=tmp_path, out=out)
    export.require_place()
    assert export.out == tmp_path / "out-2"


def test_a_gguf_file_from_before_the_model_is_not_taken_for_its_own(tmp_path) -> None:
    for age, name in enumerate(("a-gguf", "a", "a-gguf-2")):
        (card := tmp_path / name / "README.md").parent.mkdir()
        card.write_text("---\ntags:\n- p2pdiloco\n---\n")
        os.utime(card, (age, age))
    assert train_export._place_after(tmp_path / "a", "gguf") == tmp_path / "a-gguf-2"


def test_what_a_killed_export_has_left_is_not_taken_for_the_model(tmp_path, monkeypatch) -> None:
    out = tmp_path / "out"
    out.mkdir()
    killed = (
        "import os, pathlib, sys\n"
        "from p2pdiloco_daemon.storage.files import unfinished_export\n"
        "with unfinished_export(pathlib.Path(sys.argv[1])):\n"
        "    os._exit(9)\n"
    )
    assert subprocess.run([sys.executable, "-c", killed, str(out)], check=False).returncode == 9
    assert any(out.iterdir())
    export = train_export.FinalExport(file=tmp_path / "a.toml", directory=tmp_path, out=out)
    export._note_path.parent.mkdir(exist_ok=True)
    write_json(export._note_path, train_export.ExportNote(path=str(out), merges=(0, 1), tokens=0))
    export.require_place()
    monkeypatch.setattr(forked_command, "cli_command", lambda *_: ["false"])
    assert not asyncio.run(train_export._export(out, [], None))


@pytest.mark.parametrize(
    ("task", "adapter", "flags"),
    [
        ("chat", AdapterSpec(), ["--adapter", "--gguf", "--ollama"]),
        ("chat", None, ["--gguf", "--ollama"]),
        ("pictures", AdapterSpec(), ["--adapter"]),
        ("vision", AdapterSpec(), ["--adapter"]),
        ("vision", None, []),
    ],
)
def test_train_suggests_only_exports_that_the_run_has(
    task: str, adapter: AdapterSpec | None, flags: list[str], tmp_path: Path
) -> None:
    spec = RunSpec(name="run").model_copy(update={"task": task, "adapter": adapter})
    export = train_export.FinalExport(file=tmp_path / "a.toml", directory=tmp_path, out=None)
    words = export._further_exports("0" * 32, tmp_path / "a-model", spec).split()
    assert [word for word in words if word.startswith("--") and word != "--run"] == flags


def test_the_suggested_exports_can_be_pasted_and_name_free_folders(tmp_path: Path) -> None:
    model = tmp_path / 'Ada\'s "$(model)"'
    Path(f"{model}-adapter", "taken").mkdir(parents=True)
    spec = RunSpec(name="run").model_copy(update={"task": "chat", "adapter": AdapterSpec()})
    export = train_export.FinalExport(file=tmp_path / "My Chats.toml", directory=tmp_path, out=None)
    lines = export._further_exports("0" * 32, model, spec).splitlines()
    commands = [shlex.split(line.partition(": p2pdiloco ")[2]) for line in lines]
    for_peft, for_ollama = map(build_parser().parse_args, commands)
    assert for_peft.directory == Path(f"{model}-adapter-2")
    assert for_ollama.directory == Path(f"{model}-gguf-q4_0")
    assert for_ollama.ollama == "my-chats"


@pytest.mark.parametrize(
    ("invite_name", "name", "connected_relays", "is_named"),
    [
        ("anna", "a", (), True),
        ("anna", "", (), False),  # She has sent no heartbeat.
        ("relay", "a", (), False),
        ("anna", "a", ("peer",), False),
    ],
)
def test_only_a_member_that_has_had_the_model_may_hold_the_final_one(
    invite_name: str, name: str, connected_relays: tuple[str, ...], is_named: bool, tmp_path: Path
) -> None:
    member = MemberEntry(peer="peer", name=name, invite_name=invite_name, last_seen=1.0)
    write_members(tmp_path, MembersFile(members=(member,), relays=connected_relays))
    export = train_export.FinalExport(file=tmp_path / "a.toml", directory=tmp_path, out=None)
    warning = "".join(export._absent())
    assert (f"not seen with this model: {invite_name}." in warning) is is_named
