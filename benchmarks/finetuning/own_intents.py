"""Two real members teach SmolLM2-135M five intents each, from files that stay at home.

    python -m benchmarks.finetuning.own_intents FOLDER [ARM ...] [--seed 1]

FOLDER has BANKING77's two files. The rows are those of the job "intents" of `real_clock`, divided
by their intent. Every arm is a real `train` on loopback, with one thread for each learner:

    pooled    the owner alone, with both files
    members   `train --own-data`, and a `join` whose learner is stopped for two thirds of the time

Each exported model is scored on the 200 test rows of each member. Stored runs are skipped.
"""

import argparse
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import psutil

from benchmarks.finetuning import banking
from benchmarks.finetuning.banking import Question
from benchmarks.finetuning.real_clock_job import TIMEOUT_S, Workload
from benchmarks.finetuning.real_clock_score import score
from benchmarks.harness import reporting
from benchmarks.harness.daemons import Daemon, free_port
from benchmarks.harness.launchers import Executed
from p2pdiloco_bootstrap.membership.invite import PREFIX
from p2pdiloco_daemon.cli.demo import CHAT_MODEL

POOLED = "pooled"
ARMS = {POOLED: (), "members": ("--own-data", "--wait-for", "2")}
MEMBERS = ("owner", "friend")
FRIEND_SPEED = 1 / 3
CYCLE_S = 0.15
"""The friend's learner runs for a part of each such cycle, which is far shorter than an update."""


def main() -> None:
    options = _parse()
    workload = Workload.read(options.folder, is_tiny=options.tiny)
    intents = banking.categories_of(workload.train)
    results = reporting.read_json(options.out)
    for arm in options.arms or (POOLED, "members"):
        key = f"{arm}, seed {options.seed}"
        if key in results:
            continue
        flags = [*ARMS[arm], "--model", options.model, "--seed", str(options.seed)]
        flags += ["--epochs", str(workload.epochs)]
        files = [workload.train] if arm == POOLED else _divided(workload.train, intents)
        with tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-") as work:
            model = _train(flags, files, Path(work))
            scores = [score(model, rows) for rows in _divided(workload.test, intents)]
        results[key] = dict(zip(MEMBERS, scores, strict=True))
        settings = {"flags": flags, "rows": [len(rows) for rows in files]}
        reporting.write_json(options.out, results, settings, key)
    columns = ("run", "member", "exact answers", "loss")
    reporting.write_report(options.out, reporting.table(columns, _rows(results)))


def _divided(questions: Sequence[Question], intents: Sequence[str]) -> list[list[Question]]:
    """Returns each member's questions."""
    shares = [intents[index :: len(MEMBERS)] for index in range(len(MEMBERS))]
    return [[each for each in questions if each.category in share] for share in shares]


def _train(flags: Sequence[str], files: Sequence[Sequence[Question]], work: Path) -> Path:
    """Runs the owner, and a friend if there are two files. Returns the exported model's folder."""
    model = work / "model"
    with ExitStack() as stack:
        words = ["train", str(work / "job.toml"), "--out", str(model), *flags]
        words += ["--port", str(free_port())]
        owner = _start(work / "owner", words, files[0], stack)
        friend = None
        if len(files) > 1:
            friend = _start(work / "friend", ["join", owner.line_starting(PREFIX)], files[1], stack)
        _await_end(owner, friend)
    return model


def _start(home: Path, words: list[str], rows: Sequence[Question], stack: ExitStack) -> Daemon:
    home.mkdir()
    data = home / "rows.csv"
    banking.write_questions(data, rows)
    words = [*words, "--data", str(data), "--threads", "1"]
    daemon = Daemon(home / home.name, words, launcher=Executed())
    stack.callback(daemon.end)
    return daemon


def _await_end(owner: Daemon, friend: Daemon | None) -> None:
    """Slows the friend's learner until the owner has exited."""
    members = [owner, friend] if friend else [owner]
    deadline = time.monotonic() + TIMEOUT_S
    learner = None
    was_slowed = False
    while owner.process.poll() != 0:
        if time.monotonic() > deadline or any(each.process.poll() for each in members):
            raise RuntimeError("the run has failed:\n" + "\n".join(m.words() for m in members))
        if learner and learner.is_running():
            _run_one_cycle(learner)
            was_slowed = True
        else:
            time.sleep(1)
            learner = friend.learner() if friend else None
    if friend and not was_slowed:
        raise RuntimeError("the friend's learner was not found, so it has run at full speed")


def _run_one_cycle(learner: psutil.Process) -> None:
    with suppress(psutil.NoSuchProcess):
        learner.suspend()
        time.sleep((1 - FRIEND_SPEED) * CYCLE_S)
        learner.resume()
    time.sleep(FRIEND_SPEED * CYCLE_S)


def _rows(results: Mapping[str, Any]) -> Iterator[Sequence[object]]:
    for key, scores in results.items():
        for member, found in scores.items():
            yield key, member, f"{found['right'] / found['tested']:.1%}", found["loss"]


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("arms", nargs="*", metavar="ARM", help="default: pooled and members")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--model", default=CHAT_MODEL)
    parser.add_argument("--tiny", action="store_true", help="a few rows, to try the benchmark")
    parser.add_argument("--out", type=Path, default=reporting.RESULTS / "own_intents")
    options = parser.parse_args()
    for arm in options.arms:
        if arm not in ARMS:
            parser.error(f"there is no arm {arm}; choose from {', '.join(ARMS)}")
    return options


if __name__ == "__main__":
    main()
