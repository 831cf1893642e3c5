"""What a paused node holds of its memory, and how soon it contributes again.

    python -m benchmarks.node.pause [lora] [full]

Two real nodes fine-tune SmolLM2-135M-Instruct. One is paused and resumed with the commands, while
the other trains on. The baseline is what a person had to do without them: end the node, and join
again. A step has 32 tokens, so the running node is as small as it can be. Memory is the
proportional set size of the process tree. Linux only.
"""

import argparse
import os
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import psutil

from benchmarks.harness.daemons import NodeProcess
from benchmarks.harness.launchers import EXECUTED
from benchmarks.harness.reporting import RESULTS, machine, read_json, table, write
from benchmarks.harness.swarm import Swarm
from p2pdiloco.recipes import fine_tuning
from p2pdiloco.spec import AdapterSpec, DataSpec
from p2pdiloco_daemon.cli.demo import CHAT_MODEL
from p2pdiloco_daemon.cli.new import write_draft
from p2pdiloco_daemon.limits.sensors import tree_bytes
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.system.processes.command import cli_command

OUTPUT = RESULTS / "pause"
KINDS = {"lora": "LoRA", "full": "all weights"}
STEP_TOKENS = 32
INNER_STEPS = 6
POLL_S = 0.5
TIMEOUT_S = 1800.0
NUM_SAMPLES = 5


def measure(kind: str) -> JsonObject:
    # /tmp is often a tmpfs, whose files are memory.
    with TemporaryDirectory(prefix="p2pdiloco-benchmark-", dir="/var/tmp") as name:
        root = Path(name)
        _write_spec(root, kind)
        with Swarm(root, spec=None, launcher=EXECUTED) as swarm:
            swarm.join("steady")
            return _pause_and_restart(swarm, swarm.join("guest")) | {"spec": swarm.first.spec}


def _write_spec(root: Path, kind: str) -> None:
    text = root / "text.txt"
    text.write_text("".join(f"{n} times {n} is {n * n}.\n" for n in range(4000)))
    data, adapter = DataSpec(source="files", paths=(str(text),)), AdapterSpec()
    draft = fine_tuning("pause", CHAT_MODEL, data, adapter if kind == "lora" else None, STEP_TOKENS)
    inner = draft.inner.model_copy(update={"batch_size": 1})
    sync = draft.sync.model_copy(update={"inner_steps": INNER_STEPS, "overlap_steps": 2})
    write_draft(root / "run.toml", draft.model_copy(update={"inner": inner, "sync": sync}))


def _pause_and_restart(swarm: Swarm, node: NodeProcess) -> JsonObject:
    _contribution(node)
    running = _memory(node)
    started = time.monotonic()
    _command("pause", node)
    node.until("the pause", lambda told: told["state"] == "paused" and not told["fragments"])
    freed_s = time.monotonic() - started
    paused, resident = _memory(node), node.daemon().memory_info().rss
    started, cpu_s = time.monotonic(), _cpu_s(node)
    _command("resume", node)
    resumed = _timed_contribution(node, started, cpu_s)
    node.leave()
    started = time.monotonic()
    joined = _timed_contribution(swarm.join("guest"), started, 0.0)
    sizes = {"running_bytes": running, "paused_bytes": paused, "paused_resident_bytes": resident}
    return {**sizes, "freed_s": freed_s, "resume": resumed, "join": joined, **machine()}


def _command(name: str, node: NodeProcess) -> None:
    subprocess.run(cli_command(name, "--dir", str(node.directory)), check=True, timeout=TIMEOUT_S)


def _timed_contribution(node: NodeProcess, started: float, cpu_s: float) -> JsonObject:
    stepped_at = _contribution(node)
    return {
        "first_step_s": stepped_at - started,
        "merged_s": time.monotonic() - started,
        "cpu_s": _cpu_s(node) - cpu_s,
    }


def _contribution(node: NodeProcess) -> float:
    """Waits until new tokens of the node are merged, and returns when it took its first step."""
    stepped = node.until("a step", lambda told: told["learner"]["step_s"], TIMEOUT_S)
    stepped_at, merged = time.monotonic(), stepped["tokens"]["merged"]
    node.until("merged tokens", lambda told: told["tokens"]["merged"] > merged, TIMEOUT_S)
    return stepped_at


def _memory(node: NodeProcess) -> int:
    samples = []
    for _ in range(NUM_SAMPLES):
        time.sleep(POLL_S)
        samples.append(tree_bytes(node.daemon().pid))
    return int(median(samples))


def _cpu_s(node: NodeProcess) -> float:
    total = 0.0
    for process in (node.daemon(), *node.daemon().children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            total += sum(process.cpu_times()[:2])
    return total


def report(result: JsonObject) -> str:
    columns = ["run", "running, MB", "paused, MB", "share", "paused, resident MB", "freed after, s"]
    columns += ["`resume`: first step / merged / CPU, s", "`join` again: the same", "load / cores"]
    return table(columns, [[KINDS[kind], *_cells(found)] for kind, found in result.items()])


def _cells(found: JsonObject) -> list[str]:
    keys = ("first_step_s", "merged_s", "cpu_s")
    return [
        f"{found['running_bytes'] / 1e6:,.0f}",
        f"{found['paused_bytes'] / 1e6:,.0f}",
        f"{found['paused_bytes'] / found['running_bytes']:.1%}",
        f"{found['paused_resident_bytes'] / 1e6:,.0f}",
        f"{found['freed_s']:.0f}",
        *(" / ".join(f"{found[way][key]:.0f}" for key in keys) for way in ("resume", "join")),
        f"{found['load_average']} / {found['cpus']}",
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description="The memory of a paused node, and its return.")
    parser.add_argument("kinds", nargs="*", metavar="lora|full", help="default: both")
    kinds = parser.parse_args().kinds or list(KINDS)
    if set(kinds) - set(KINDS):
        parser.error("expected lora or full")
    os.environ["OMP_NUM_THREADS"] = "1"
    for kind in kinds:
        result = read_json(OUTPUT) | {kind: measure(kind)}
        settings = {"spec": result[kind].pop("spec")}
        write(OUTPUT, result, report(result), settings, kind)


if __name__ == "__main__":
    main()
