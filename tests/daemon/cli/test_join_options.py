"""What `join` refuses before it contacts anybody."""

from pathlib import Path

import pytest
from command_lines import options_of, run_command

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.cli import join
from p2pdiloco_daemon.member import option_checks


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        (["--data", ".", "--data", "chats.jsonl"], "chats.jsonl: there is no such file"),
        (["--data", ""], "no such file"),
        (["--base", "model"], "model: there is no such folder"),
        (["--precision", "4bit"], " -m pip install bitsandbytes"),
        (["--shard"], "--shard needs two devices or more"),
        (["--devices", "2", "--device", "cpu"], "--device and --devices"),
        (["--devices", "2", "--attach"], "start the script with torchrun"),
        (["--devices", "2", "--shard", "--precision", "4bit"], "--shard cannot split"),
    ],
)
def test_a_mistake_is_told_at_once(
    flags: list[str], words: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(option_checks, "find_spec", lambda name: None)
    with pytest.raises(UserError, match=words):
        run_command(["join", "--dir", "node", *flags])


def test_the_device_is_chosen_automatically_unless_it_is_named() -> None:
    arguments = options_of(["join", "--device", "cuda:1"])
    assert (arguments.device, arguments.devices) == ("cuda:1", None)
    assert join.parse_options([]).device == "auto"
