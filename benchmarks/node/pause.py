"""What a paused node holds of its memory, and how soon it contributes again.

    python -m benchmarks.node.pause [lora] [full]

Two real nodes fine-tune SmolLM2-135M-Instruct. One is paused and resumed with the commands, while
the other trains on. The baseline is what a person had to do without them: end the node, and join
again. A step has 32 tokens, so the running node is as small as it can be. Memory is the
proportional set size of the process tree. Linux only.
"""

import argparse
import asyncio
import os
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import aiohttp
import psutil

from benchmarks.harness.reporting import RESULTS, machine, read_json, table, write
from benchmarks.harness.signed_run import signed_spec
from benchmarks.harness.swarm import Node, Swarm
from p2pdiloco.recipes import fine_tuning
from p2pdiloco.spec import AdapterSpec, DataSpec
from p2pdiloco_daemon.cli.demo import CHAT_MODEL
from p2pdiloco_daemon.cli.new import write_draft
from p2pdiloco_daemon.demo.processes import bootstrap_peer
from p2pdiloco_daemon.limits.sensors import tree_bytes
from p2pdiloco_daemon.status.view import JsonObject

OUTPUT = RESULTS / "pause"
KINDS = {"lora": "LoRA", "full": "all weights"}
STEP_TOKENS = 32
INNER_STEPS = 6
POLL_S = 0.5
TIMEOUT_S = 1800.0
NUM_SAMPLES = 5


async def measure(kind: str) -> JsonObject:
    # /tmp is often a tmpfs, whose files are memory.
    with TemporaryDirectory(prefix="p2pdiloco-benchmark-", dir="/var/tmp") as name:
        root = Path(name)
        first = bootstrap_peer(_write_spec(root, kind), root / "first", root / "first.log")
        async with first as invite, aiohttp.ClientSession() as session:
            swarm = Swarm(root, invite, session)
            try:
                async with asyncio.timeout(TIMEOUT_S):
                    await swarm.join("steady")
                    found = await _pause_and_restart(swarm, await swarm.join("guest"))
                    return found | {"spec": signed_spec(root / "first")}
            finally:
                await swarm.end()


def _write_spec(root: Path, kind: str) -> Path:
    text = root / "text.txt"
    text.write_text("".join(f"{n} times {n} is {n * n}.\n" for n in range(4000)))
    data, adapter = DataSpec(source="files", paths=(str(text),)), AdapterSpec()
    draft = fine_tuning("pause", CHAT_MODEL, data, adapter if kind == "lora" else None, STEP_TOKENS)
    inner = draft.inner.model_copy(update={"batch_size": 1})
    sync = draft.sync.model_copy(update={"inner_steps": INNER_STEPS, "overlap_steps": 2})
    write_draft(root / "run.toml", draft.model_copy(update={"inner": inner, "sync": sync}))
    return root / "run.toml"


async def _pause_and_restart(swarm: Swarm, node: Node) -> JsonObject:
    await _contribution(node)
    running = await _memory(node)
    started = time.monotonic()
    await _command("pause", node)
    await _until(node, lambda told: told["state"] == "paused" and not told["fragments"])
    freed_s = time.monotonic() - started
    paused, resident = await _memory(node), node.daemon.memory_info().rss
    started, cpu_s = time.monotonic(), _cpu_s(node)
    await _command("resume", node)
    resumed = await _timed_contribution(node, started, cpu_s)
    await swarm.leave(node)
    started = time.monotonic()
    joined = await _timed_contribution(await swarm.join("guest"), started, 0.0)
    sizes = {"running_bytes": running, "paused_bytes": paused, "paused_resident_bytes": resident}
    return {**sizes, "freed_s": freed_s, "resume": resumed, "join": joined, **machine()}


async def _command(name: str, node: Node) -> None:
    words = ["-m", "p2pdiloco_daemon.cli.main", name, "--dir", str(node.started.directory)]
    process = await asyncio.create_subprocess_exec(sys.executable, *words)
    if await process.wait():
        raise RuntimeError(f"{name} has failed")


async def _timed_contribution(node: Node, started: float, cpu_s: float) -> JsonObject:
    stepped_at = await _contribution(node)
    return {
        "first_step_s": stepped_at - started,
        "merged_s": time.monotonic() - started,
        "cpu_s": _cpu_s(node) - cpu_s,
    }


async def _contribution(node: Node) -> float:
    """Waits until new tokens of the node are merged, and returns when it took its first step."""
    stepped = await _until(node, lambda told: bool(told["learner"]["step_s"]))
    stepped_at, merged = time.monotonic(), stepped["tokens"]["merged"]
    await _until(node, lambda told: told["tokens"]["merged"] > merged)
    return stepped_at


async def _until(node: Node, holds: Callable[[JsonObject], bool]) -> JsonObject:
    while not node.started.end:
        with suppress(aiohttp.ClientError):  # it is starting
            if holds(told := await node.status()):
                return told
        await asyncio.sleep(POLL_S)
    raise RuntimeError(node.started.directory.with_suffix(".log").read_text())


async def _memory(node: Node) -> int:
    samples = []
    for _ in range(NUM_SAMPLES):
        await asyncio.sleep(POLL_S)
        samples.append(tree_bytes(node.daemon.pid))
    return int(median(samples))


def _cpu_s(node: Node) -> float:
    total = 0.0
    for process in (node.daemon, *node.daemon.children(recursive=True)):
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
        result = read_json(OUTPUT) | {kind: asyncio.run(measure(kind))}
        settings = {"spec": result[kind].pop("spec")}
        write(OUTPUT, result, report(result), settings, kind)


if __name__ == "__main__":
    main()
