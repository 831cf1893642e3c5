"""`train` and `join`, as people type them, print little and keep the rest in a log file."""

import json
import re
from contextlib import ExitStack
from pathlib import Path

import pytest
from tiny_checkpoint import write_chats, write_checkpoint

from benchmarks.harness.daemons import PATIENCE_S, NodeProcess, PagedDaemon, free_port, wait_until
from benchmarks.harness.launchers import Executed
from p2pdiloco_bootstrap.membership.invite import PREFIX
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.system.log_file import LOG_FILE

pytestmark = [pytest.mark.loopback, pytest.mark.slow]

TYPED = Executed(is_supervised=False)
LINES_BESIDE_THE_INVITE_MAX = 12


def test_an_owner_and_a_friend_see_the_essentials_and_their_logs_have_the_rest(
    tmp_path: Path,
) -> None:
    model = write_checkpoint(tmp_path / "base")
    data = write_chats(tmp_path / "chats.jsonl")
    with data.open("a") as file:
        file.write("this row is no JSON\n")
    words = ["train", str(tmp_path / "sums.toml"), "--model", str(model), "--data", str(data)]
    words += ["--invite", "Anna", "--wait-for", "2", "--epochs", "1000", "--threads", "1"]
    words += ["--listen=127.0.0.1", "--no-upnp", f"--port={free_port()}", "--status-port=0"]
    with ExitStack() as stack:
        owner = PagedDaemon(tmp_path / "owner", words, launcher=TYPED)
        stack.callback(owner.end)
        invite = owner.line_starting(PREFIX)
        anna = NodeProcess(tmp_path / "anna", invite, launcher=TYPED)
        stack.callback(anna.end)
        for member, names in ((owner, "you, Anna"), (anna, "you, owner")):
            progress = re.compile(rf"% *, .* tokens/s, .*loss .*2 members: {names}")
            wait_until("the progress", lambda m=member, p=progress: p.search(m.words()))
        status = owner.until("a speed", lambda each: each["overview"]["tokens_per_s"])
        assert status["overview"]["processed_tokens_per_s"] > status["overview"]["tokens_per_s"]
        assert main(["finish", "--dir", status["directory"]]) == 0
        assert owner.process.wait(PATIENCE_S) == 0, owner.words()
        assert anna.process.wait(PATIENCE_S) == 0, anna.words()

    start = owner.words().partition("the full log is in")[0]
    start, num_pages = re.subn(r"the status page is at \S+\n(?=checking the run)", "", start)
    assert num_pages == 1, start
    before = re.sub(r"invite for Anna.*\nnext: [^\n]*\n", "", start, flags=re.DOTALL).splitlines()
    assert len(before) <= LINES_BESIDE_THE_INVITE_MAX, before
    labels = {line.partition(" ")[0] for line in before}
    assert {"model", "data", "reads", "learns", "device", "time"} <= labels
    assert any(re.match(r'reads +column question, such as ".*user', line) for line in before)
    assert any(re.match(r"learns +column answer, such as", line) for line in before)
    assert any(line.startswith("warning: skipped: ") for line in before), before
    assert "--- after ---" in owner.words() and "try it: p2pdiloco sample" in owner.words()

    owners_log = (Path(status["directory"]) / LOG_FILE).read_text()
    for detail in (
        "members like this one",
        "no tensor is missing",
        "tensorboard",
        "this run needs about",
    ):
        assert detail in owners_log and detail not in owner.words()
    assert invite not in owners_log
    for note in ("the status page is at", "the learner computes in"):
        assert note in owners_log
    annas_log = (anna.directory / LOG_FILE).read_text()
    for detail in ("fragment 0 v", "this run needs about"):
        assert detail in annas_log and detail not in anna.words()

    questions = [json.loads(row)["question"] for row in data.read_text().splitlines()[:-1]]
    assert any(question in owner.words() for question in questions)
    for log in (owners_log, annas_log):
        assert not [question for question in questions if question in log]
