"""A real night: three members fine-tune a model, and one of them sleeps through the end.

    python -m benchmarks.faults.sleeper FOLDER

FOLDER has banking77-train.csv and banking77-test.csv of BANKING77 (PolyAI, CC BY 4.0). The members
train LoRA on SmolLM2-135M-Instruct, which must be in the hub's cache. Each has a network namespace
with an uplink of 5 Mbit/s, as has the bootstrap peer. That needs root. The learners are real, but
rest after each pass, so that all fit on two cores.

After `--minutes` the owner sets a near end, and one member's processes are stopped. It wakes when
all others have gone, and finishes alone. Then the bootstrap peer returns, and the member joins
again. The command fails unless the lone model was exported with a warning, and the three last
exports have one checksum and no warning.
"""

import argparse
import hashlib
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch

from benchmarks.finetuning import banking
from benchmarks.finetuning.real_clock_job import Workload
from benchmarks.harness.daemons import BootstrapProcess, Daemon, NodeProcess
from benchmarks.harness.launchers import Executed, Forked
from benchmarks.harness.network.lab import Lab, Rate, open_lab
from benchmarks.harness.reporting import RESULTS, table, write
from benchmarks.links.options import working_directory
from p2pdiloco_daemon.cli.demo import CHAT_MODEL

SLEEPER = "anna"
MEMBERS = (SLEEPER, "bob", "cleo")
UPLINK_MBIT = 5
PORT = 9300
HELD_OUT_STRIDE = 25
REST_FACTOR = 25
REST_MAX_S = 30.0
"""A learner rests for that multiple of a backward pass's CPU time, but at most this long."""
MISSED_SHARE = 0.12
"""The tokens that the sleeper misses, as a share of those before."""
TIMEOUT_S = 1800.0
DOUBT = "the final model of the run"
"""These words are in each warning that an export is not final."""
RESTING = Forked(within="benchmarks.faults.sleeper:resting_after_passes")


@contextmanager
def resting_after_passes() -> Iterator[None]:
    backward = torch.autograd.backward

    def backward_and_rest(*args: Any, **kwargs: Any) -> None:
        began_s = time.thread_time()
        backward(*args, **kwargs)
        time.sleep(min(REST_MAX_S, REST_FACTOR * (time.thread_time() - began_s)))

    with patch.object(torch.autograd, "backward", backward_and_rest):
        yield


class Night:
    """The machines of one run. Their processes end with `stack`."""

    def __init__(self, lab: Lab, work: Path, stack: ExitStack) -> None:
        self._work = work
        self._stack = stack
        self._hosts = {name: lab.public(name, Rate(up=UPLINK_MBIT)) for name in ("owner", *MEMBERS)}

    def draft(self, workload: Workload) -> None:
        data = self._work / "intents.csv"
        held_out = self._work / "held-out.csv"
        banking.write_questions(data, workload.train)
        banking.write_questions(held_out, workload.test[::HELD_OUT_STRIDE])
        files = ["--data", str(data), "--eval-data", str(held_out)]
        model = ["--model", CHAT_MODEL, "--adapter", "lora", "--epochs", "20"]
        self.command("new", str(self._work / "run.toml"), *model, *files)

    def command(self, *words: str) -> str:
        """Runs a command to its end, and returns its output."""
        (self._work / "command.log").unlink(missing_ok=True)
        launcher = Executed(is_supervised=False)
        process = Daemon(self._work / "command", words, self._hosts["owner"], launcher)
        self._stack.callback(process.end)
        wait_for_exit(process)
        return process.words()

    def bootstrap(self) -> BootstrapProcess:
        options = ["--wait-for", str(len(MEMBERS))]
        first = BootstrapProcess(self._work, self._hosts["owner"], PORT, spec=None, options=options)
        self._stack.callback(first.end)
        return first

    def join(self, name: str, invite: str | None = None) -> NodeProcess:
        host = self._hosts[name]
        options = ["--name", name]
        node = NodeProcess(self._work / name, invite, 0, host, options, RESTING)
        self._stack.callback(node.end)
        return node

    def export(self, name: str, folder: str) -> dict[str, Any]:
        model = self._work / folder
        said = self.command("export", str(model), "--from", str(self._work / name), "--no-evaluate")
        with (model / "model.safetensors").open("rb") as weights:
            checksum = hashlib.file_digest(weights, "sha256").hexdigest()
        return {"sha256": checksum, "warns": DOUBT in said}


def wait_for_exit(daemon: Daemon) -> None:
    if daemon.process.wait(TIMEOUT_S):
        raise RuntimeError(f"{daemon.name} has failed:\n{daemon.words()}")


@contextmanager
def asleep(node: NodeProcess) -> Iterator[None]:
    processes = [node.daemon(), *node.orphans()]
    for process in processes:
        process.suspend()
    yield
    for process in reversed(processes):
        process.resume()


def run(night: Night, minutes: float) -> dict[str, Any]:
    first = night.bootstrap()
    began_at = time.monotonic()
    sleeper, *others = [night.join(name, first.invite_for(name)) for name in MEMBERS]
    time.sleep(60 * minutes)

    end = round((1 + MISSED_SHARE) * first.get()["completion"]["tokens_merged"])
    night.command("amend", "--dir", str(first.directory), "--end-tokens", str(end))
    sleeper.until("the new end", lambda status: status["completion"]["end_tokens"] == end)
    with asleep(sleeper):
        for node in others:
            wait_for_exit(node)
        first.line_starting("the run is finished")
        first.leave()
    wait_for_exit(sleeper)
    alone = night.export(SLEEPER, "lone-model")

    night.bootstrap()
    rejoined_at = time.monotonic()
    wait_for_exit(night.join(SLEEPER))
    return {
        "minutes": round((time.monotonic() - began_at) / 60, 1),
        "rejoin_s": round(time.monotonic() - rejoined_at),
        "end_tokens": end,
        "alone": alone,
        "exports": {name: night.export(name, f"{name}-model") for name in MEMBERS},
    }


def has_passed(result: dict[str, Any]) -> bool:
    exports = result["exports"].values()
    are_equal = len({each["sha256"] for each in exports}) == 1
    return are_equal and result["alone"]["warns"] and not any(each["warns"] for each in exports)


def report(result: dict[str, Any]) -> str:
    exports = {f"{SLEEPER}, before joining again": result["alone"], **result["exports"]}
    rows = [(name, e["sha256"][:16], "yes" if e["warns"] else "no") for name, e in exports.items()]
    return (
        f"The night took {result['minutes']} minutes. The sleeper's second `join` took "
        f"{result['rejoin_s']} s.\n\n{table(('export', 'SHA-256', 'warns'), rows)}"
    )


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument("--minutes", type=float, default=22.0, help="until the member sleeps")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keeps the logs there")
    arguments = parser.parse_args()
    os.environ["HF_HUB_OFFLINE"] = "1"
    with (
        working_directory("sleeper", arguments.keep) as work,
        open_lab() as lab,
        ExitStack() as stack,
    ):
        night = Night(lab, work, stack)
        night.draft(Workload.read(arguments.folder, is_tiny=False))
        result = run(night, arguments.minutes)
    write(RESULTS / "sleeper", result, report(result), {"minutes": arguments.minutes})
    return int(not has_passed(result))


if __name__ == "__main__":
    raise SystemExit(main())
