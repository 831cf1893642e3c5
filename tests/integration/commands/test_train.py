"""`p2pdiloco train` takes a run from its data to the exported model, across a kill."""

import json
import os
import pty
import re
import signal
import subprocess
import urllib.request
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest
from chat_loss import answer_loss
from local_hub import TOKEN, local_hub
from tiny_checkpoint import unseen_chats, write_chats, write_checkpoint

from benchmarks.harness.daemons import (
    LEAVE_S,
    PATIENCE_S,
    NodeProcess,
    PagedDaemon,
    free_port,
    wait_until,
    words_of,
)
from p2pdiloco_bootstrap.membership.invite import PREFIX, read_invite
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.status.api_routes import CHAT_PATH
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.system.processes.command import cli_command

pytestmark = [pytest.mark.loopback, pytest.mark.slow]


def command(folder: Path, *more: str) -> list[str]:
    """Writes a model and data, and returns the words that train the one on the other."""
    model, data = write_checkpoint(folder / "base"), write_chats(folder / "chats.jsonl")
    where = ["--listen", "127.0.0.1", "--no-upnp", "--port", str(free_port()), "--status-port", "0"]
    what = ["--model", str(model), "--data", str(data)]
    return ["train", str(folder / "sums.toml"), *what, *where, *more]


def started(stack: ExitStack, folder: Path, name: str, words: list[str]) -> PagedDaemon:
    owner = PagedDaemon(folder / name, words)
    stack.callback(owner.end)
    return owner


@pytest.mark.essential
def test_train_and_a_friend_start_together_and_reach_the_export_across_a_kill(
    tmp_path: Path,
) -> None:
    words = command(tmp_path, "--invite", "Anna", "--wait-for", "2", "--epochs", "1000")
    with ExitStack() as stack:
        killed = started(stack, tmp_path, "killed", words)
        invite = killed.line_starting(PREFIX)
        waiting = killed.until("its own node", lambda status: "1 of 2" in status["sentence"])
        assert "Anna" in waiting["sentence"] and not waiting["completion"]["tokens_merged"]
        anna = NodeProcess(tmp_path / "anna", invite)
        stack.callback(anna.end)
        before = killed.until("merges", lambda status: status["completion"]["tokens_merged"])
        assert anna.get()["node_name"] == "Anna"
        command_lines = command_lines_below(killed)
        assert " join " not in command_lines and PREFIX not in command_lines
        killed.kill()

        owner = started(stack, tmp_path, "again", [*words, "--serve"])
        again = read_invite(owner.line_starting(PREFIX))
        assert again.bootstraps == read_invite(invite).bootstraps
        wait_until("the killed command's children to end", killed.left_nothing)
        status = owner.until("both", lambda status: len(others(status)) == 1)
        assert status["run"]["id"] == before["run"]["id"]
        owner.until("their invites", lambda status: invite_names(status) == {"owner", "Anna"})
        old = answer_beyond(owner, 0)
        new = answer_beyond(owner, old["policy_versions"][0])
        assert new["logprobs"] != old["logprobs"], "the page's API follows the adapter"
        assert main(["finish", "--dir", status["directory"]]) == 0
        owner.children()
        assert owner.process.wait(PATIENCE_S) == 0, owner.words()
        assert anna.process.wait(PATIENCE_S) == 0, anna.words()
        wait_until("its children to end", owner.left_nothing)

    assert "Traceback" not in owner.words() and "not the final" not in owner.words()
    assert "--- after ---" in owner.words() and "before training, " in owner.words()
    assert re.findall(r"training-set loss.* before training.*", owner.words())[-1] in anna.words()
    assert not shards_of(anna.directory) and shards_of(Path(status["directory"]))
    assert main(["export", str(tmp_path / "annas"), "--from", str(anna.directory)]) == 0
    ours, hers = (tmp_path / name / "model.safetensors" for name in ("sums-model", "annas"))
    assert ours.read_bytes() == hers.read_bytes()
    base_loss = answer_loss(tmp_path / "base", unseen_chats())
    assert answer_loss(tmp_path / "sums-model", unseen_chats()) < base_loss - 0.1


def shards_of(directory: Path) -> list[Path]:
    return list(directory.glob("run-files/data/*.shard"))


@pytest.mark.exhaustive
@pytest.mark.timeout(900)
def test_a_friend_who_stays_holds_the_rows_only_while_the_run_goes_on(tmp_path: Path) -> None:
    peer = tmp_path / "peer"
    words = command(tmp_path, "--epochs", "1", "--no-train", "--stay", "--dir", str(peer))

    def start_anna(invite: str | None) -> NodeProcess:
        anna = NodeProcess(tmp_path / "anna", invite, options=("--stay", "--serve"))
        stack.callback(anna.end)
        return anna

    with ExitStack() as stack:
        owner = started(stack, tmp_path, "owner", words)
        anna = start_anna(owner.line_starting(PREFIX))
        owner.line_starting("the page stays up")
        wait_until("the deletion", lambda: not shards_of(anna.directory))
        answer_beyond(anna, 0)
        anna.kill()
        for shard in shards_of(peer):  # This is what a kill during the deletion leaves.
            (anna.directory / shard.relative_to(peer)).hardlink_to(shard)

        anna = start_anna(None)
        version = answer_beyond(anna, 0)["policy_versions"][0]
        assert not shards_of(anna.directory) and shards_of(peer)
        assert main(["amend", "--dir", str(peer), "--no-end"]) == 0
        answer_beyond(anna, version)
        assert shards_of(anna.directory)
        assert main(["finish", "--dir", str(peer)]) == 0
        wait_until("the second deletion", lambda: not shards_of(anna.directory))
        assert "Traceback" not in anna.words() and "learner process" not in anna.words()
        owner.leave()  # A kill would leave its sockets, since the harness does not know of `peer`.


def invite_names(status: JsonObject) -> set[str | None]:
    return {each["invite_name"] for each in status["overview"]["accounts"]}


def command_lines_below(owner: PagedDaemon) -> str:
    children = owner.daemon().children(recursive=True)
    return " ".join(word for child in children for word in words_of(child))


def serving_with_a_friend(stack: ExitStack, folder: Path, *more: str) -> PagedDaemon:
    """Starts a LoRA run of two, and checks that the owner's answers follow its adapter."""
    words = command(folder, "--serve", "--wait-for", "2", "--epochs", "1000", *more)
    owner = started(stack, folder, "owner", words)
    stack.callback(NodeProcess(folder / "anna", owner.line_starting(PREFIX)).end)
    old = answer_beyond(owner, 0)
    assert answer_beyond(owner, old["policy_versions"][0])["logprobs"] != old["logprobs"]
    return owner


@pytest.mark.exhaustive
def test_train_serves_a_paced_adapter_and_judges_its_answers_by_the_target(tmp_path: Path) -> None:
    paced = ("--pacing", "calibrated")
    with ExitStack() as stack:
        owner = serving_with_a_friend(stack, tmp_path, *paced, "--pacing-target", "0.125")

        def judged() -> JsonObject | None:
            answer_beyond(owner, 0)
            pacing: JsonObject = owner.get()["pacing"]
            return pacing if pacing["answers_total"] else None

        pacing = wait_until("an answer that met no merge", judged)
    assert (pacing["policy"], pacing["target_s"]) == ("calibrated", 0.125)
    assert pacing["per_token"] and "Traceback" not in owner.words()


@pytest.mark.exhaustive
def test_train_serves_an_adapter_that_is_mixed_by_gossip(tmp_path: Path) -> None:
    with ExitStack() as stack:
        owner = serving_with_a_friend(stack, tmp_path, "--strategy", "gossip")
    assert 'strategy = "gossip"' in (tmp_path / "sums.toml").read_text()
    assert "Traceback" not in owner.words()


def answer_beyond(owner: PagedDaemon, version: int) -> JsonObject:
    """Waits until the page shows a later version, and returns one seeded token."""
    owner.until(
        "a newer policy", lambda s: ((s["rollouts"] or {}).get("policy_version") or 0) > version
    )
    question = {"messages": [{"role": "user", "content": "1 + 1?"}], "max_tokens": 1}
    body = json.dumps(question | {"seed": 0, "logprobs": True}).encode()
    asked = urllib.request.Request(
        owner.page + CHAT_PATH, body, {"Content-Type": "application/json"}
    )
    choice: JsonObject = json.loads(owner.ask(asked))["choices"][0]
    assert choice["policy_versions"][0] > version
    return choice


def others(status: JsonObject) -> list[JsonObject]:
    return [each for each in status["members"] if each["alive"] and not each["is_self"]]


@pytest.mark.exhaustive
def test_with_stay_the_final_model_answers_until_ctrl_c_and_only_then(tmp_path: Path) -> None:
    words = command(tmp_path, "--end-tokens", "500", "--no-evaluate")
    with ExitStack() as stack:
        for name, more in (("first", ["--serve"]), ("remembering", [])):
            owner = started(stack, tmp_path, name, [*words, *more, "--stay"])
            owner.line_starting("the page stays up with the final model")
            num_merges = sum(each["version"] for each in owner.get()["fragments"])
            assert answer_beyond(owner, num_merges - 1)["policy_versions"] == [num_merges]
            owner.children()
            owner.leave()
            assert owner.process.wait() == 0, owner.words()
            wait_until("its children to end", owner.left_nothing)
        owner = started(stack, tmp_path, "leaving", words)
        assert owner.process.wait(PATIENCE_S) == 0, owner.words()
    assert "--stay" not in owner.words().replace("add --stay", "")
    assert "invite for" in owner.words()  # A program may wait for it at each start.


@pytest.mark.exhaustive
def test_a_finished_run_is_not_trained_or_exported_again(tmp_path: Path) -> None:
    words = command(tmp_path, "--epochs", "1", "--out", str(tmp_path / "result"))
    with ExitStack() as stack:
        owner = started(stack, tmp_path, "first", words)
        assert owner.process.wait(PATIENCE_S) == 0, owner.words()
        owner = started(stack, tmp_path, "second", [*words, "--stay"])
        owner.line_starting("the page stays up")
        overview = owner.get()["overview"]
        assert overview["evaluation"]["samples"]
        assert overview["saved_model"]["hints"] == [
            f"try it: p2pdiloco sample {tmp_path / 'result'}"
        ]
        owner.leave()
        assert owner.process.wait() == 0, owner.words()
    assert f"its model is in {tmp_path / 'result'}" in owner.words()
    assert [path.name for path in tmp_path.glob("result*")] == ["result"]


def test_ctrl_c_stops_every_process_and_says_how_to_go_on(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    words = command(tmp_path, "--epochs", "1000", "--dir", str(tmp_path / "peer"))
    with ExitStack() as stack:
        owner = started(stack, tmp_path, "owner", words)
        owner.until("merges", lambda status: (status["completion"] or {}).get("tokens_merged"))
        owner.children()
        owner.process.send_signal(signal.SIGINT)
        assert owner.process.wait(LEAVE_S) == 130
        wait_until("its children to end", owner.left_nothing)
    assert "type the same command again" in owner.words().splitlines()[-1]
    assert not (tmp_path / "sums-model").exists()
    with (tmp_path / "chats.jsonl").open("a") as file:
        file.write("\n")
    assert main(words) == 2
    assert "chats.jsonl has changed since the run" in capsys.readouterr().err


@pytest.mark.exhaustive
def test_a_pause_or_a_crash_stops_only_the_owners_learner(tmp_path: Path) -> None:
    def merged(status: JsonObject) -> int:
        return int((status["completion"] or {}).get("tokens_merged", 0))

    def learners() -> list[psutil.Process]:
        children = owner.daemon().children()
        return [each for each in children if "learner" in " ".join(words_of(each))]

    with ExitStack() as stack:
        words = command(tmp_path, "--epochs", "1000", "--serve")
        owner = started(stack, tmp_path, "owner", words)
        invite = owner.line_starting(PREFIX)
        directory = owner.until("merges", merged)["directory"]
        assert main(["pause", "--dir", directory]) == 0
        paused = owner.until("no learner", lambda status: status["learner"] is None)
        assert paused["control"]["pause"] and not learners()
        stack.callback(NodeProcess(tmp_path / "anna", invite).end)
        owner.until(
            "Anna's merges", lambda status: others(status) and merged(status) > merged(paused)
        )

        assert main(["resume", "--dir", directory]) == 0
        steps = len(paused["loss_curve"])
        resumed = owner.until("steps", lambda status: len(status["loss_curve"]) > steps)
        assert resumed["tokens"]["adds_up"]
        answer_beyond(owner, 0)
        [learner] = learners()
        learner.kill()
        owner.until("a restart", lambda status: status["learner"]["restarts"])
        assert main(["limit", "--dir", directory, "--threads", "1"]) == 0
        assert main(["finish", "--dir", directory]) == 0
        owner.children()
        assert owner.process.wait(PATIENCE_S) == 0, owner.words()
        wait_until("its children to end", owner.left_nothing)
    assert "Traceback" not in owner.words()


def test_a_device_that_was_asked_for_and_is_not_there_ends_the_command(tmp_path: Path) -> None:
    with ExitStack() as stack:
        owner = started(stack, tmp_path, "owner", command(tmp_path, "--device", "cuda:99"))
        assert owner.process.wait(PATIENCE_S) == 2
    assert "--device cuda:99 cannot be used" in owner.words()
    assert not list(tmp_path.rglob("run.spec"))


@pytest.mark.exhaustive
def test_enter_starts_without_the_missing_friend(tmp_path: Path) -> None:
    directory, said = str(tmp_path / "peer"), b""
    words = command(tmp_path, "--wait-for", "2", "--epochs", "1000", "--dir", directory)
    keyboard, terminal = pty.openpty()
    environment = os.environ | {"HOME": str(tmp_path), "XDG_DATA_HOME": ""}
    owner = subprocess.Popen(
        cli_command(*words),
        env=environment,
        pass_fds=[terminal],
        preexec_fn=lambda: os.login_tty(terminal),
    )
    os.close(terminal)
    with owner, ExitStack() as stack:
        stack.callback(os.close, keyboard)
        stack.callback(owner.kill)
        while not re.search(b"press Enter.*1 of 2", said, re.DOTALL):
            said += os.read(keyboard, 1 << 16)
        os.write(keyboard, b"\n")
        while b"training loss" not in said:
            said += os.read(keyboard, 1 << 16)
        assert main(["finish", "--dir", directory]) == 0
        while not re.search(b"training loss.*for peft: .*for Ollama: ", said, re.DOTALL):
            said += os.read(keyboard, 1 << 16)
        assert owner.wait(PATIENCE_S) == 0
    assert (tmp_path / "sums-model" / "model.safetensors").exists()


@pytest.mark.exhaustive
def test_gguf_and_push_follow_the_export_and_a_failed_upload_is_tried_again(tmp_path: Path) -> None:
    words = command(tmp_path, "--epochs", "1", "--rank", "4", "--system", "Add.", "--lr", "1e-3")
    with ExitStack() as stack:
        hub = stack.enter_context(local_hub())
        variables = {"HF_ENDPOINT": hub.url, "HF_TOKEN": TOKEN, "HF_HUB_DISABLE_XET": "1"}
        variables |= {"HF_HUB_OFFLINE": "0", "HOME": str(tmp_path), "XDG_DATA_HOME": ""}
        hub.refusals["/commit/"] = (413, {"error": "too large"})
        for code, outcome in ((1, "but not uploaded"), (0, "had ended before")):
            done = subprocess.run(
                cli_command(*words, "--gguf", "--push", "sums"),
                env=os.environ | variables | {"no_proxy": "127.0.0.1"},
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
            )
            assert done.returncode == code and outcome in done.stdout, done.stdout + done.stderr
            assert re.search('private repository ada/sums: .* system message "Add."', done.stdout)
            hub.refusals.clear()
            (tmp_path / "sums-model" / "notes.txt").write_text("Private.")
    model, gguf = sorted(tmp_path.glob("sums-model*"))
    files = {path.name: path.read_bytes() for each in (gguf, model) for path in each.iterdir()}
    del files["notes.txt"]
    assert hub.repositories["ada/sums"] == files and "sums-f16.gguf" in files
    assert b"adapter.rank = 4" in files["README.md"] and b"Add." in files["Modelfile"]
