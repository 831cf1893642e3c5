"""Every member of a run that overfits ends with the owner's weights and scores."""

import json
import re
from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.harness.daemons import PATIENCE_S, NodeProcess, wait_until
from p2pdiloco_bootstrap.membership.invite import PREFIX
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.training.run_result import RESULT_FILE
from tests.integration.commands.test_train import command, started

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.exhaustive]

HELD_OUT_WORD = "quince"


def overfitting(folder: Path, *more: str) -> list[str]:
    """Returns a `train` whose held-out answers contradict the trained ones."""
    flags = ["--eval-data", str(folder / "other.jsonl"), "--adapter", "none", "--lr", "1e-4"]
    words = command(folder, *flags, "--end-tokens", "80k", "--patience", "2", *more)
    for name, asked, answer in (("chats", "apple", "yes"), ("other", HELD_OUT_WORD, "zqxj")):
        rows = (json.dumps({"question": f"{asked} {n}?", "answer": answer}) for n in range(20))
        (folder / f"{name}.jsonl").write_text("\n".join(rows))
    return words


def exported(member: NodeProcess, name: str, *flags: str) -> Path:
    folder = member.directory.with_name(name)
    assert main(["export", str(folder), "--from", str(member.directory), *flags]) == 0
    return folder


def weights(folder: Path) -> bytes:
    return (folder / "model.safetensors").read_bytes()


def held_out_line(folder: Path) -> str:
    return re.findall(r"loss:\*\* .*", (folder / "README.md").read_text())[0]


@pytest.mark.timeout(900)
def test_friends_get_the_owners_model_also_if_they_slept_through_the_end(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    words = overfitting(tmp_path, "--wait-for", "3")
    with ExitStack() as stack:
        owner = started(stack, tmp_path, "owner", words)
        invite = owner.line_starting(PREFIX)
        anna, ben = (NodeProcess(tmp_path / name, invite) for name in ("anna", "ben"))
        stack.callback(anna.end)
        stack.callback(ben.end)
        ben.until("merges", lambda status: (status["completion"] or {}).get("tokens_merged"))
        ben.leave()
        for each in (owner, anna):
            assert each.process.wait(600) == 0, each.words()

        again = started(stack, tmp_path, "again", [*words, "--stay"])
        again.line_starting("the page stays up")
        ben = NodeProcess(tmp_path / "ben")
        stack.callback(ben.end)
        assert ben.process.wait(PATIENCE_S) == 0, ben.words()

    ours = tmp_path / "sums-model"
    choice = re.findall(r"the model at .* was clearly better .*, and is exported", owner.words())[0]
    for friend in (anna, ben):
        hers = exported(friend, f"{friend.name}-model")
        assert (
            weights(hers)
            == weights(ours)
            != weights(exported(friend, f"{friend.name}-last", "--newest"))
        )
        assert held_out_line(hers) == held_out_line(ours)
        assert choice in friend.words() and "to get it into Ollama: " in friend.words()
        assert HELD_OUT_WORD in owner.words()
        assert HELD_OUT_WORD not in friend.words() + (friend.directory / RESULT_FILE).read_text()

    capsys.readouterr()
    (owners,) = (tmp_path / "home").rglob("bootstrap/sums-*")
    models = (owners, anna.directory, ours, tmp_path / "anna-last")
    words = [*map(str, models), "--data", str(tmp_path / "other.jsonl"), "--json"]
    assert main(["eval", *words]) == 0
    base, *results, last = json.loads(capsys.readouterr().out)["models"]
    assert base["is_base"]
    for result in results:
        assert result["loss"] == pytest.approx(results[0]["loss"], rel=1e-4)
        assert result["loss"]["value"] < last["loss"]["value"]

    (anna.directory / "fragments/result-0.weights").write_bytes(b"1234")
    assert main(["export", str(tmp_path / "damaged"), "--from", str(anna.directory)]) == 1
    assert "`p2pdiloco join` fetches them again" in capsys.readouterr().err


@pytest.mark.timeout(900)
def test_nobody_waits_for_an_absent_owner_and_the_result_follows(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    words = command(tmp_path, "--no-train", "--wait-for", "2", "--end-tokens", "20k")
    with ExitStack() as stack:
        owner = started(stack, tmp_path, "owner", words)
        invite = owner.line_starting(PREFIX)
        anna, ben = (NodeProcess(tmp_path / name, invite) for name in ("anna", "ben"))
        stack.callback(anna.end)
        stack.callback(ben.end)
        owner.until("merges", lambda status: (status["completion"] or {}).get("tokens_merged"))
        owner.kill()
        for friend in (anna, ben):
            assert friend.process.wait(600) == 0, friend.words()
            assert "the owner's result has not arrived" in friend.words()
        early = exported(anna, "early")
        assert "the owner's result has not arrived" in capsys.readouterr().out

        anna = NodeProcess(tmp_path / "anna")
        stack.callback(anna.end)
        owner = started(stack, tmp_path, "again", words)
        wait_until("the result", (anna.directory / RESULT_FILE).exists)
        for each in (owner, anna):
            assert each.process.wait(PATIENCE_S) == 0, each.words()

    ours = tmp_path / "sums-model"
    assert weights(early) == weights(ours)
    assert held_out_line(exported(anna, "late")) == held_out_line(ours)
