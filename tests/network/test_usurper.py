"""Three real members with an invite each: one cannot take the run.

The attempts that need no real process are in
`tests/daemon/training/shell/strategies/quorum/test_takeover_attempts.py`.
"""

import re
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from required_lab import required_lab

from benchmarks.harness.daemons import PATIENCE_S, NodeProcess, wait_until
from benchmarks.harness.launchers import Executed
from benchmarks.harness.network.lab import Lab
from benchmarks.harness.swarm import Swarm
from p2pdiloco.protocol.ending import STRAGGLERS_S
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.status.view import JsonObject

pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.loopback,
    pytest.mark.slow,
    pytest.mark.timeout(1800),
]

HONEST = ("anna", "bert")
TOGETHER, ALONE = 8, 12
"""The merges of each fragment before a member begins to work alone, and while it does."""
LENGTH = 3
"""The run ends at this multiple of the tokens that it had before, and a lead."""
LEAD_S = 20.0
"""The lead lasts so long at the run's pace, so that the end does not come before the attack."""


class Run(Swarm):
    """Dora is a `benchmarks.harness.usurper`."""

    def __init__(self, lab: Lab, root: Path) -> None:
        super().__init__(root, machine=lab.public("first"), port=8600, evaluates=True)
        self.lab = lab

    def gather(self) -> None:
        usurper = Executed((sys.executable, "-m", "benchmarks.harness.usurper", str(self._switch)))
        for name in ("dora", *HONEST):
            invite, host = self.first.invite_for(name), self.lab.public(name)
            launcher = usurper if name == "dora" else None
            node = self.join(name, "--stay", invite=invite, machine=host, launcher=launcher)
            assert node.page  # A head start of the others would only make the run longer.
        self.wait_until_together()
        anna = self.nodes["anna"]
        began, tokens_before = time.monotonic(), tokens_of(anna.get())
        self.wait_for_merges(TOGETHER)
        trained = anna.until("a trained model", lambda s: (s["learner"]["loss"] or 9) < 4)
        self._tokens_per_s = (tokens_of(trained) - tokens_before) / (time.monotonic() - began)

    @property
    def _switch(self) -> Path:
        return self.root / "attack"

    @property
    def honest(self) -> list[NodeProcess]:
        return [self.nodes[name] for name in HONEST]

    def set_end(self) -> None:
        self.end_tokens = LENGTH * tokens_of(self.first.get()) + round(LEAD_S * self._tokens_per_s)
        assert not main(
            ["amend", "--end-tokens", str(self.end_tokens), "--dir", str(self.root / "boot")]
        )
        for node in self.living():
            node.until("the end", lambda status: status["completion"]["end_tokens"])

    def stop(self, *names: str) -> None:
        for name in names:
            self.nodes[name].leave()

    def restart(self, *names: str) -> None:
        for name in names:
            self.rejoin(name, "--stay")

    def attack(self, attack: str) -> None:
        self._true_tokens = self.nodes["dora"].get()["tokens"]["merged"]
        self._switch.write_text(attack)

    def let_dora_merge(self) -> None:
        dora = self.nodes["dora"]
        wanted = min(wait_until("dora's versions", dora.versions)) + ALONE
        dora.until("merges", lambda s: min(versions_of(s)) >= wanted or has_ended(s))

    def judge_end(self) -> None:
        """Counts none of the tokens that Dora has had merged since it began to attack."""
        timeout_s = PATIENCE_S + STRAGGLERS_S  # The end waits for Dora, who never confirms it.
        ends = [node.until("the end", has_ended, timeout_s) for node in (*self.honest, self.first)]
        ledgers = [end["tokens"] for end in ends[:-1]]
        assert len({tuple(f["digest"] for f in end["fragments"]) for end in ends}) == 1
        assert all(ledger["adds_up"] for ledger in ledgers)
        trained = self._true_tokens + sum(ledger["merged"] for ledger in ledgers)
        share = trained / len(ends[0]["fragments"]) / self.end_tokens
        told = self.first.line_starting("the final model (held-out loss")
        loss, best = float(re.findall(r"\d+\.\d+", told)[0]), self._best_loss()
        assert share >= 0.95 and loss <= 1.1 * best < 4  # an untrained model has 5.5
        honest = {end["peer_id"] for end in ends}
        assert not any(each["peer"] in honest for end in ends for each in end["defences"]["named"])

    def _best_loss(self) -> float:
        return float(self.first.get()["overview"]["evaluation"]["best_loss"])


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    with required_lab() as lab, Run(lab, tmp_path) as running:
        running.gather()
        yield running


def tokens_of(status: JsonObject) -> int:
    return int(status["completion"]["tokens_merged"])


def versions_of(status: JsonObject) -> list[int]:
    return [fragment["version"] for fragment in status["fragments"]]


def has_ended(status: JsonObject) -> bool:
    return bool(status["state"] == "finished")


def kill_during_check(node: NodeProcess) -> None:
    """Kills it once its disk holds more than its fallback. A check may take under a second."""

    def newest(folder: str) -> int:
        files = node.directory.glob(f"{folder}/0000/*[0-9].*")
        return max((int(path.name[:10]) for path in files), default=sys.maxsize)

    deadline = time.monotonic() + PATIENCE_S
    while newest("fragments") <= newest("fragments/fallback/fragments"):
        assert time.monotonic() < deadline, node.words()
        time.sleep(0.005)
    node.kill()


def test_ruined_merges_on_the_head_are_undone_even_after_a_kill(run: Run) -> None:
    run.set_end()
    run.stop(*HONEST)
    run.attack("extends the head alone")
    run.let_dora_merge()
    run.restart("anna")
    kill_during_check(run.nodes["anna"])
    run.restart("anna")
    wait_until("a refusal", lambda: "is refused for" in run.nodes["anna"].words())
    run.restart("bert")
    run.judge_end()
