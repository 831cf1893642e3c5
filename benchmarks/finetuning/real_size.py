"""The README's four commands with a model of real size, and the memory of each. Linux only.

    python -m benchmarks.finetuning.real_size gsm8k-train.jsonl [--model NAME] [--steps 8]

The owner and two members with one thread each share this machine, and train a LoRA adapter with the
defaults. The owner ends the run once the members have made `--steps` on average. The losses are of
the same held-out sample: a member's before its first step, and the bootstrap peer's at the end.

A command's memory is that of all its processes, every 2 s: their anonymous and shared pages, and
the mapped files of the one that has most. So each member counts the base's weights in full,
although the system may hold them once. A node's estimate is for the fit that it chose.
"""

import argparse
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory

import psutil

from benchmarks.harness.daemons import NodeProcess, wait_until
from benchmarks.harness.launchers import EXECUTED
from benchmarks.harness.reporting import RESULTS, machine, table, write
from benchmarks.harness.swarm import Swarm
from p2pdiloco.models.memory.fit import Fit
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.system.processes.command import cli_command
from p2pdiloco_daemon.training.memory.estimates import node_bytes, plan_write_cache

OUTPUT = RESULTS / "real_size"
MODEL = "HuggingFaceTB/SmolLM2-1.7B-Instruct"
MEMBERS = ("member-0", "member-1")
QUESTION = "A baker has 7 trays of 12 rolls, and sells 59 rolls. How many rolls are left?"
ANSWER_TOKENS = 100
SAMPLE_S = 2.0
"""A sample walks the page tables, which takes tens of milliseconds from the members."""
TIMEOUT_S = 7200


@contextmanager
def watching(peaks: dict[str, int], name: str, pid: int) -> Iterator[None]:
    """Keeps the peak memory of a process and its descendants in `peaks[name]`."""
    process, done = psutil.Process(pid), threading.Event()

    def watch() -> None:
        while not done.wait(SAMPLE_S if name in peaks else 0.1):
            with suppress(psutil.Error, OSError):  # one has just ended
                peaks[name] = max(peaks.get(name, 0), _resident_bytes(process))

    (thread := threading.Thread(target=watch)).start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def _resident_bytes(root: psutil.Process) -> int:
    def count(pid: int, file: str, *keys: str) -> int:
        rows = map(str.split, Path(f"/proc/{pid}/{file}").read_text().splitlines())
        return 1024 * sum(int(row[1]) for row in rows if row[0] in keys)

    pids = [each.pid for each in (root, *root.children(recursive=True))]
    own = sum(count(pid, "smaps_rollup", "Pss_Anon:", "Pss_Shmem:") for pid in pids)
    return own + max(count(pid, "status", "RssFile:") for pid in pids)


def command(found: JsonObject, name: str, *arguments: object) -> str:
    """Runs a command, notes its time and memory, and returns its output."""
    started, words = time.monotonic(), cli_command(name, *map(str, arguments))
    with (
        subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as process,
        watching(found["peak_bytes"], name, process.pid),
    ):
        output, _ = process.communicate()
    print(output, flush=True)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, words)
    found["wall_s"][name] = round(time.monotonic() - started)
    return output


def train(found: JsonObject, work: Path, steps: int) -> RunSpec:
    """Runs the swarm to its end. The bootstrap peer's peak is that after its own check."""
    with Swarm(work, spec=None, launcher=EXECUTED, evaluates=True) as swarm, ExitStack() as stack:
        first, nodes = swarm.first, [swarm.join(name) for name in MEMBERS]
        for name, each in {"first peer": first, **swarm.nodes}.items():
            stack.enter_context(watching(found["peak_bytes"], name, each.process.pid))
        wait_until("the steps", lambda: _mean_steps(nodes) >= steps, TIMEOUT_S)
        statuses = {node.name: node.get() for node in nodes}
        found["members"] = {name: _member(first.spec, each) for name, each in statuses.items()}
        command(found, "finish", "--dir", first.directory)
        wait_until("the end", lambda: "the run is finished" in first.words(), TIMEOUT_S)
        end = first.get()
        scores = end["overview"]["evaluation"]
        if scores["problem"]:
            raise RuntimeError(f"the bootstrap peer has no final score: {scores['problem']}")
        found["loss_before"] = scores["base_loss"]
        found["loss_after"], found["num_merges"] = scores["loss"], end["merges_total"]
        first.leave()
        return first.spec


def _mean_steps(nodes: list[NodeProcess]) -> float:
    time.sleep(SAMPLE_S)
    if ended := [node for node in nodes if not node.is_alive]:
        raise RuntimeError(f"{ended[0].name} has ended:\n{ended[0].words()}")
    return fmean(((node.status() or {}).get("learner") or {}).get("step", 0) for node in nodes)


def _member(spec: RunSpec, status: JsonObject) -> JsonObject:
    learner, told = status["learner"], status["learner"]["fit"]
    fit = Fit(told["precision"], told["micro_batch_size"], bool(told["gradient_checkpointing"]))
    return {"steps": learner["step"], "fit": told["words"], "estimate_bytes": node_bytes(spec, fit)}


def measure(work: Path, model: str, data: Path, steps: int) -> tuple[JsonObject, RunSpec]:
    found: JsonObject = {"peak_bytes": {}, "wall_s": {}}
    draft, export = work / "run.toml", work / "my-model"
    command(found, "new", draft, "--model", model, "--data", data.absolute(), "--adapter", "lora")
    command(found, "check", draft)
    spec = train(found, work, steps)
    command(found, "export", export, "--from", work / "boot")
    options = ("--prompt", QUESTION, "--temperature", 0, "--tokens", ANSWER_TOKENS)
    found["answer"] = command(found, "sample", export, *options).strip()
    extra = {"model": model, "relief_bytes": plan_write_cache(spec).num_bytes, "machine": machine()}
    return found | extra, spec


def report(found: JsonObject) -> str:
    peaks, notes = found["peak_bytes"], dict.fromkeys(["check", "first peer"], "")
    for name, member in found["members"].items():
        error = member["estimate_bytes"] / peaks[name] - 1
        notes[name] = (
            f"{member['steps']} steps, {member['fit']}; estimate "
            f"{member['estimate_bytes'] / 1e9:.2f} GB, {100 * error:+.0f} %"
        )
    notes |= dict.fromkeys(["export", "sample"], "")
    rows = [[name, f"{peaks[name] / 1e9:.2f}", note] for name, note in notes.items()]
    return (
        f"{found['model']} with LoRA.\n\n{table(['', 'peak, GB', 'note'], rows)}\n\n"
        f"Beyond its estimate, a node takes up to {found['relief_bytes'] / 1e9:.2f} GB of free "
        f"memory to spare its disk. In {found['num_merges']} merges the held-out loss went from "
        f"{found['loss_before']:.4f} to {found['loss_after']:.4f} nats per answer token.\n\n"
        f"Asked {QUESTION!r}, the export answers {found['answer']!r}."
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path)
    parser.add_argument("--model", default=MODEL)
    parser.add_argument("--steps", type=int, default=8, help="of each member")
    parser.add_argument("--keep", type=Path, help="a new directory for the logs and the export")
    arguments = parser.parse_args()
    # /tmp is often a tmpfs, whose files are memory.
    with TemporaryDirectory(prefix="p2pdiloco-benchmark-", dir="/var/tmp") as scratch:
        work = (arguments.keep or Path(scratch) / "run").absolute()
        work.mkdir()
        found, spec = measure(work, arguments.model, arguments.data, arguments.steps)
    write(OUTPUT, found, report(found), {"spec": spec, "options": arguments})


if __name__ == "__main__":
    main()
