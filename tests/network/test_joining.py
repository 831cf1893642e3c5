"""Friends behind NATs join while the owner is off, and the owner sees why others cannot."""

import re
import shlex
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest
from browser import opened, required_browser
from required_lab import required_lab
from tiny_checkpoint import tiny_model, write_chats, write_checkpoint

from benchmarks.harness.daemons import PATIENCE_S, Daemon, NodeProcess, PagedDaemon, wait_until
from benchmarks.harness.network.lab import Lab
from benchmarks.harness.network.stand_in_relay import running_stand_in
from p2pdiloco_bootstrap.membership.invite import read_invite
from p2pdiloco_bootstrap.membership.relay_urls import RELAYS_VARIABLE
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.cli.status import summary
from p2pdiloco_daemon.status.stages import MemberObstacle
from tests.network.test_train_between_homes import doctor

pytestmark = [pytest.mark.exhaustive, pytest.mark.loopback, pytest.mark.slow]

FRIENDS = ("ann", "ben", "cyd", "dan")


@dataclass
class Homes:
    """The homes of the owner and the `FRIENDS`. Ben's has a symmetric NAT, so he stays relayed."""

    root: Path
    lab: Lab
    stack: ExitStack

    def train(self, base: Path) -> PagedDaemon:
        data = write_chats(self.root / "chats.jsonl")
        words = ["train", str(self.root / "sums.toml"), "--model", str(base), "--data", str(data)]
        words += ["--wait-for", "3", "--epochs", "1000", *(f"--invite={name}" for name in FRIENDS)]
        owner = PagedDaemon(self.root / "owner", words, self.lab.hosts["me"])
        self.stack.callback(owner.end)
        owner.line_starting("who can use it: anybody")
        return owner

    def join(self, name: str, invite: str, *options: str) -> NodeProcess:
        node = NodeProcess(self.root / name, invite, machine=self.lab.hosts[name], options=options)
        self.stack.callback(node.end)
        return node


@pytest.fixture
def homes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Homes]:
    with required_lab() as lab, ExitStack() as stack:
        relays = stack.enter_context(running_stand_in(lab.public("relay")))
        monkeypatch.setenv(RELAYS_VARIABLE, ",".join(relays.urls))
        for name in ("me", *FRIENDS):
            lab.behind_nat(name, symmetric=name == "ben")
        yield Homes(tmp_path, lab, stack)


def newest_invites(owner: Daemon) -> dict[str, str]:
    return dict(re.findall(r"invite for (\w+),.*\s+(p2pdiloco:\S+)", owner.words()))


def wait_for_line(daemon: Daemon, pattern: str) -> None:
    def is_said() -> bool:
        assert daemon.is_alive, daemon.words()
        return bool(re.search(pattern, daemon.words()))

    wait_until(f"{daemon.name} to say {pattern}", is_said)


def on_page(daemon: PagedDaemon, selector: str) -> str:
    """Returns a text of its page, and leaves a screenshot beside its log."""

    def look() -> str:
        with required_browser() as browser, opened(browser, daemon.page_with_token) as page:
            page.screenshot(path=daemon.log.with_suffix(".png"), full_page=True)
            assert "undefined" not in page.content()
            return page.locator(selector).inner_text()

    return daemon.machine.call(look)


def test_friends_join_and_merge_while_the_owner_is_off(homes: Homes) -> None:
    owner = homes.train(write_checkpoint(homes.root / "base"))
    first = newest_invites(owner)
    ann = homes.join("ann", first["ann"])
    owner.until("ann", lambda status: "2 of 3 members are ready" in status["sentence"])
    owner.leave()

    renewed = newest_invites(owner)
    assert renewed["ann"] == first["ann"]
    invite = read_invite(renewed["ben"])
    assert invite.secret == read_invite(first["ben"]).secret
    assert [each.peer for each in invite.contacts] == [ann.get()["peer_id"]]
    ben = homes.join("ben", renewed["ben"])
    cyd = homes.join("cyd", first["cyd"])
    found = doctor(homes.lab.hosts["dan"], homes.root, renewed["dan"])
    assert "but a member answers" in found["bootstrap peer"]["text"]
    status = ben.until("the model", lambda status: "2 of 3 members" in status["sentence"])
    assert "direct" not in {path["kind"] for path in status["network"]["paths"]}

    wait_for_line(cyd, 'ask a member for the line "for newcomers"')
    cyd.leave()
    line = on_page(ann, "#via code")
    assert f"for newcomers {line}" in summary(ann.get())
    cyd = homes.join("cyd", first["cyd"], *shlex.split(line.removeprefix("p2pdiloco join INVITE")))
    for node in (ann, ben, cyd):
        node.until("merged tokens", lambda status: status["tokens"]["merged"])


def test_the_owner_sees_why_each_friend_is_stuck(
    homes: Homes, capsys: pytest.CaptureFixture[str]
) -> None:
    base = write_checkpoint(homes.root / "base", tiny_model(vocab_size=64_000))  # It has 33 MB.
    owner = homes.train(base)
    invites = newest_invites(owner)
    directory = owner.get()["directory"]
    assert main(["revoke", "dan", "--dir", directory]) == 0
    owner.until("the revocation", lambda status: status["orders"])

    homes.join("ann", invites["ann"], "--memory", "600MB")
    ben = homes.join("ben", invites["ben"])
    private = write_chats(homes.root / "diary.jsonl")
    cyd = homes.join("cyd", invites["cyd"], "--data", str(private))
    dan = homes.join("dan", invites["dan"])
    assert [node.process.wait(PATIENCE_S) for node in (cyd, dan)] == [2, 2]
    patterns = [
        f"ann.* is paused: {MemberObstacle.MEMORY_LIMIT.words}",
        f"ben.* is fetching the base model: {MemberObstacle.RELAYED_BASE.words}",
        f"cyd.* is stopped: {MemberObstacle.ERROR.words}",
        "dan.* has tried to join with a revoked invite",
    ]
    for pattern in patterns:
        wait_for_line(owner, pattern)
    status = owner.until("the sentence", lambda status: "ben is stuck" in status["sentence"])
    assert "not joined" not in status["sentence"]
    assert main(["members", "--dir", directory]) == 0
    for shown in (capsys.readouterr().out, on_page(owner, "#problems"), owner.words()):
        assert all(re.search(pattern, shown) for pattern in patterns), shown
        assert private.name not in shown
    assert not list(ben.directory.glob("run-files/base/*.safetensors"))

    ben.leave()
    homes.join("ben", invites["ben"], "--base", str(base))
    owner.until("ben", lambda status: "2 of 3 members" in status["sentence"])
    assert "free relay" not in "\n".join(line for line in summary(owner.get()) if "ben" in line)
