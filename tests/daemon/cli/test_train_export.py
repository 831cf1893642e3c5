"""What `train` suggests and warns of after its export."""

import shlex
from pathlib import Path

import pytest
from command_lines import options_of

from p2pdiloco.spec import AdapterSpec, RunSpec
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import (
    MemberEntry,
    MembersFile,
    write_members,
)
from p2pdiloco_daemon.workflows.train import export as train_export


@pytest.mark.parametrize(
    ("task", "adapter", "flags"),
    [
        ("chat", AdapterSpec(), ["--adapter", "--ollama"]),
        ("chat", None, ["--ollama"]),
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
    for_peft, for_ollama = map(options_of, commands)
    assert for_peft.directory == Path(f"{model}-adapter-2")
    assert for_ollama.directory is None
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
