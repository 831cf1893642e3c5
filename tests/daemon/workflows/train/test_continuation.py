"""`train --from RUN` takes that run's result, and its data, settings and people unless given."""

import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from command_lines import train_options
from saved_runs import SavedRun, export_to

from p2pdiloco.errors import P2PDilocoError, UserError
from p2pdiloco.protocol.signed.orders import Revocation
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.toml import parse_spec
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OwnerFiles
from p2pdiloco_daemon.owner.drafting.options import DraftOptions
from p2pdiloco_daemon.storage.directories import people_directory
from p2pdiloco_daemon.workflows.train import continuation
from p2pdiloco_daemon.workflows.train.continuation import (
    EarlierSettings,
    continued,
    inherit,
    who_gets_data,
)
from p2pdiloco_daemon.workflows.train.options import TrainOptions

TUNED = """
name = "bank"
seed = 7
task = "chat"
model.checkpoint = "org/base"
adapter = {rank = 4, dropout = 0.1}
inner = {learning_rate = 3e-4, warmup_steps = 9}
end.epochs = 2.0
[data]
paths = ["data/train.csv"]
eval_paths = ["/test.csv"]
prompt_column = "text"
completion_column = "category"
labelled = true
system = "Be brief."
chat_template = "/etc/passwd"
"""
IN_FILE = ("inner.learning_rate", "inner.warmup_steps")


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    Path("data").mkdir()
    for name in ("data/chats.jsonl", "more.jsonl"):
        Path(name).write_text('{"question": "Why?", "answer": "Because."}\n')


def spec_of(text: str) -> RunSpec:
    return with_defaults(parse_spec(text, "test"))


def inherited(line: str = "", text: str = TUNED, **known: Any) -> DraftOptions:
    earlier = EarlierSettings(spec_of(text), Path("old").absolute(), IN_FILE)
    return inherit(train_options(["train", *line.split()]).draft, replace(earlier, **known))


def test_without_options_it_is_the_same_training_again() -> None:
    options = inherited()
    assert (options.data, options.eval_data) == (("old/data/train.csv",), ("/test.csv",))
    assert (options.task, options.adapter, options.epochs) == ("chat", "lora", 2)
    assert options.settings == {
        **{"seed": 7, "inner.learning_rate": 3e-4, "inner.warmup_steps": 9},
        **{"adapter.rank": 4, "adapter.dropout": 0.1, "data.system": "Be brief."},
        **{"data.prompt_column": "text", "data.completion_column": "category"},
        "data.labelled": True,
    }


def test_options_go_before_the_earlier_settings() -> None:
    options = inherited("--lr 1e-5 --end-tokens 5k --text-column text --eval-data val.csv")
    assert options.settings["inner.learning_rate"] == 1e-5
    assert (options.epochs, options.end_tokens, options.eval_data) == (None, 5000, ("val.csv",))
    assert options.columns == {"data.text_column": "text"}


def test_other_data_keeps_what_was_chosen_and_not_what_was_fitted() -> None:
    options = inherited("--data more.csv", TUNED.replace("2.0", "12.0"))
    assert (options.data, options.eval_data) == (("more.csv",), ("/test.csv",))
    assert (options.task, options.epochs, options.columns) == (None, None, {})
    assert options.settings["inner.learning_rate"] == 3e-4
    chosen = ("data.prompt_column", "data.completion_column", "end.epochs")
    options = inherited("--data more.csv", TUNED.replace("2.0", "12.0"), by_options=chosen)
    assert (options.epochs, len(options.columns)) == (12, 2)
    assert inherited("--data more.jsonl", by_options=chosen).columns == {}


@pytest.mark.parametrize("line", ["--task dpo --data p.jsonl", "--adapter none", "--code r.py"])
def test_another_method_or_task_gets_its_own_rate(line: str) -> None:
    assert not any(key.startswith("inner.") for key in inherited(line).settings)


def test_a_default_rate_is_chosen_anew() -> None:
    assert "inner.learning_rate" not in inherited(text=TUNED.replace("3e-4", "2e-3")).settings


def test_data_that_stayed_at_home_is_not_sent_out_by_the_next_run() -> None:
    text = 'name = "own-data"\nmodel.checkpoint = "b"\ndata = {source = "own", paths = ["a.csv"]}'
    assert inherited(text=text).own_data and inherited("--data b.csv", text).own_data
    assert "none of your data" in who_gets_data(spec_of(text), ("anna",))


def test_no_path_of_an_owners_spec_names_a_file_on_a_members_machine() -> None:
    options = inherited(folder=None, in_file=())
    assert (options.data, options.eval_data) == ((), ())
    assert "/" not in str(options.settings)


def finished(num_merges: int = 10) -> tuple[SavedRun, OwnerFiles]:
    """Returns a run of this folder, whose result is in chats-model."""
    data = {"source": "files", "paths": ("data/chats.jsonl",)}
    run = SavedRun.named("chats", task="chat", model={"checkpoint": "org/base"}, data=data)
    files = OwnerFiles(run.bootstrap_peer(num_merges), run.signed)
    files.remember_key(Path("chats.key"))
    export_to("chats-model", files.directory, num_merges)
    return run, files


def from_chats(line: str = "") -> TrainOptions:
    return continued(train_options(["train", *line.split()]), "chats")


@pytest.mark.parametrize("has_people", [True, False])
def test_it_invites_those_who_were_named_and_not_revoked(has_people: bool) -> None:
    run, files = finished()
    if has_people:
        files.remember_people(people_directory(), 0, None)
    for name in ("anna", "ben", "friend-1", "default", "relay"):
        run.invite(files.directory, name)
    order = Revocation(invites=tuple(e.key for e in files.read().invites if e.name == "ben"))
    run.order(files.directory, order)
    if people := files.people():
        people.revoke(run.signed.membership_id, order, ())
    assert from_chats().invitees == ("anna",)
    assert from_chats("--invite carl").invitees == ("carl",)


@pytest.mark.parametrize(
    ("line", "is_left_out"),
    [
        ("", False),
        ("--data more.jsonl ./data/chats.jsonl", False),
        ("--data data", False),
        ("--data more.jsonl", True),
    ],
)
def test_the_summary_says_whether_the_earlier_data_is_left_out(
    line: str, is_left_out: bool
) -> None:
    finished()
    options = from_chats(line)
    assert options.draft.model == "chats-model"
    assert ("will forget" in options.summary_rows["earlier"]) == is_left_out


@pytest.mark.parametrize(
    ("line", "message"), [("--model other", "leave out --model"), ("--data x.csv", "no such file")]
)
def test_wrong_options_are_refused(line: str, message: str) -> None:
    finished()
    with pytest.raises(UserError, match=message):
        from_chats(line)


def test_a_run_without_a_result_is_refused_with_the_way_on() -> None:
    with pytest.raises(UserError, match="p2pdiloco runs"):
        from_chats()
    finished(num_merges=3)
    with pytest.raises(UserError, match=r"no result yet.*p2pdiloco train \S+chats.toml"):
        from_chats()
    assert main(["remove", "chats"]) == 0
    with pytest.raises(UserError, match=r"was removed; --model .* chats-model"):
        from_chats()


TELLS_ITS_DEATH_SIGNAL = """
import ctypes, signal, sys
PR_GET_PDEATHSIG, number = 2, ctypes.c_int()
ctypes.CDLL(None).prctl(PR_GET_PDEATHSIG, ctypes.byref(number))
sys.exit(signal.Signals(number.value).name)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells a child of this")
def test_the_export_of_the_earlier_result_dies_with_train(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "as_export.py").write_text(TELLS_ITS_DEATH_SIGNAL)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    monkeypatch.setattr(continuation, "CLI_MODULE", "as_export")
    monkeypatch.setattr(continuation, "known_exports", lambda _: [])
    finished()
    with pytest.raises(P2PDilocoError, match=r"cannot be written: SIGKILL$"):
        from_chats()
