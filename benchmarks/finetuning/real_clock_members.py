"""The arms of `benchmarks.finetuning.real_clock` in which `train` and `join` do the job."""

import subprocess
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.finetuning import banking
from benchmarks.finetuning.real_clock_job import TIMEOUT_S, Workload, phases, pinned_to
from benchmarks.harness.daemons import PagedDaemon
from benchmarks.harness.finetuning.forecast import printed_forecast
from benchmarks.harness.launchers import Executed
from benchmarks.harness.network.lab import Lab, Rate, open_lab
from p2pdiloco_bootstrap.membership.invite import PREFIX
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.workflows.demo.options import CHAT_MODEL

UPLINK_MBIT = 20
HELD_OUT_STRIDE = 4
POLL_S = 3.0
"""A status takes CPU time from the member that gives it, so it is not asked for more often."""


@dataclass(slots=True)
class _Progress:
    """What the status of one member has shown so far."""

    daemon: PagedDaemon
    first_step_at: float = 0.0
    last_step_at: float = 0.0
    status: JsonObject | None = None
    """The first one that showed its latest step."""

    def look(self) -> None:
        status, now = self.daemon.status() or {}, time.monotonic()
        learner = status.get("learner")
        if not learner or learner["step"] <= (self.status["learner"]["step"] if self.status else 0):
            return
        if self.status is None:
            self.first_step_at = now - learner["compute_s"]
        self.last_step_at, self.status = now, status

    def facts(self) -> dict[str, Any]:
        assert self.status, f"{self.daemon.name} was not seen to train:\n{self.daemon.words()}"
        learner = self.status["learner"]
        return {
            "steps": learner["step"],
            "compute_s": round(learner["compute_s"], 1),
            "evaluation_s": round(learner["evaluation_s"], 1),
            "fit": learner["fit"]["words"],
            "base": self.status["files"]["base_source"],
        }


def run_members(workload: Workload, seed: int, cores: Sequence[int], work: Path) -> dict[str, Any]:
    """Saves a model as `work`/model, and returns the times. The owner has the first core, and a
    friend on each other core joins as soon as the invite is printed."""
    data, held_out = work / "job.csv", work / "held-out.csv"
    banking.write_questions(data, workload.train, workload.columns)
    banking.write_questions(held_out, workload.test[::HELD_OUT_STRIDE], workload.columns)
    words = ["train", str(work / "job.toml"), "--out", str(work / "model")]
    words += ["--model", CHAT_MODEL, "--data", str(data), "--eval-data", str(held_out)]
    words += ["--epochs", str(workload.epochs), "--seed", str(seed), "--wait-for", str(len(cores))]
    with ExitStack() as stack:
        lab = stack.enter_context(open_lab())
        homes = [_Home(lab, work, core) for core in cores]
        began_at = time.monotonic()
        members = [homes[0].start(words, stack)]
        for home in homes[1:]:
            invite = members[0].line_starting(PREFIX)
            members.append(home.start(["join", invite], stack))
        progress = _follow(members)
        ended_at = time.monotonic()
    age_s = time.time() - (work / "model/model.safetensors").stat().st_mtime
    saved_s = round(time.monotonic() - age_s - began_at, 1)
    facts = [each.facts() for each in progress]
    first_step_at = min(each.first_step_at for each in progress)
    last_step_at = max(each.last_step_at for each in progress)
    actual = phases(began_at, first_step_at, last_step_at, ended_at)
    forecast = printed_forecast(members[0].words(), len(cores))
    return actual | {"saved_s": saved_s, "forecast": forecast, "members": facts}


class _Home:
    """A machine with one core, an uplink and a home directory of its own."""

    def __init__(self, lab: Lab, work: Path, core: int) -> None:
        name = f"core{core}"
        self._host = lab.public(name, Rate(up=UPLINK_MBIT))
        self._launcher = Executed(wrapper=pinned_to(core))
        self._directory = work / name / name
        self._directory.parent.mkdir()

    def start(self, words: list[str], stack: ExitStack) -> PagedDaemon:
        """Starts a command, which ends with `stack`. It is verbose, so that it names its page."""
        daemon = PagedDaemon(
            self._directory, [*words, "--no-upnp", "--verbose"], self._host, self._launcher
        )
        stack.callback(daemon.end)
        return daemon


def _follow(members: Sequence[PagedDaemon]) -> list[_Progress]:
    """Reads the members' status until the first of them, the owner, has exited."""
    progress = [_Progress(each) for each in members]
    deadline = time.monotonic() + TIMEOUT_S
    while members[0].process.poll() != 0:
        if time.monotonic() > deadline or any(each.process.poll() for each in members):
            raise RuntimeError("the run has failed:\n" + "\n".join(m.words() for m in members))
        for each in progress:
            each.look()
        with suppress(subprocess.TimeoutExpired):
            members[0].process.wait(POLL_S)
    return progress
