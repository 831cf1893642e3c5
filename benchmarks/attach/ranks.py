"""Do a plain process and a group under FSDP2 train one model, and does a dead rank stop anybody?

    python -m benchmarks.attach.ranks

Both run `examples/sharded.py` as it is, the group by torchrun on two gloo ranks, each with its own
node. Rank 1 is killed with SIGKILL, and the group is started again later. The plain member's
merges are counted before the kill and while the group is away. Then the owner finishes the run.
"""

import asyncio
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

import aiohttp
import psutil

import p2pdiloco
from benchmarks.harness.daemons import PATIENCE_S, free_port
from benchmarks.harness.reporting import REPOSITORY, RESULTS, machine, table, write
from benchmarks.harness.signed_run import signed_spec
from p2pdiloco_bootstrap.membership.invite import read_invite
from p2pdiloco_daemon.attach.daemons import OwnDaemon
from p2pdiloco_daemon.demo.processes import bootstrap_peer
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.system.processes.command import cli_command

OUTPUT = RESULTS / "attach_ranks"
POLL_S = 0.1
EXAMPLE = REPOSITORY / "examples" / "sharded.py"
WINDOW_S = 15.0
TORCHRUN = (
    *("-m", "torch.distributed.run", "--nproc-per-node=2", "--rdzv-backend=c10d"),
    *("--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"),
)


class Member:
    """The example, and a node in the directory where it looks for one."""

    def __init__(self, home: Path, invite: str, session: aiohttp.ClientSession) -> None:
        self._home, self._invite, self._session, self._port = home, invite, session, free_port()
        directory = home / ".local/share/p2pdiloco/nodes" / read_invite(invite).run_id[:16]
        directory.mkdir(parents=True)
        where = ["--dir", str(directory), "--port", str(self._port), "--listen", "127.0.0.1:0"]
        self._node = OwnDaemon(["join", invite, "--attach", *where])
        self.script: subprocess.Popen[str] | None = None

    async def start(self, launcher: Sequence[str] = ()) -> None:
        """Returns when a step of the new script has been merged."""
        before = (await self.status())["tokens"]["merged"]
        environment = os.environ | {"HOME": str(self._home), "GLOO_SOCKET_IFNAME": "lo"}
        self.script = await asyncio.to_thread(
            subprocess.Popen,
            [sys.executable, *launcher, str(EXAMPLE), self._invite],
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )
        async with asyncio.timeout(PATIENCE_S):
            while (await self.status())["tokens"]["merged"] <= before:  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)

    async def status(self) -> JsonObject:
        async with asyncio.timeout(PATIENCE_S):
            while True:
                with suppress(aiohttp.ClientError):
                    async with self._session.get(
                        f"http://127.0.0.1:{self._port}/api/status"
                    ) as got:
                        status: JsonObject = await got.json()
                        return status
                await asyncio.sleep(POLL_S)

    async def watch(self) -> dict[str, float]:
        """How its own tokens are merged during one window."""
        times, first = [time.monotonic()], await self.status()
        last = first
        while time.monotonic() < times[0] + WINDOW_S:
            await asyncio.sleep(POLL_S)
            before, last = last, await self.status()
            if last["tokens"]["merged"] > before["tokens"]["merged"]:
                times.append(time.monotonic())
        return {
            "steps": last["learner"]["step"] - first["learner"]["step"],
            "merges": last["merges_total"] - first["merges_total"],
            "longest_gap_s": max(b - a for a, b in pairwise([*times, time.monotonic()])),
        }

    async def checksums(self) -> list[str]:
        assert self.script
        output, _ = await asyncio.to_thread(self.script.communicate, timeout=PATIENCE_S)
        return re.findall(r"final checksum (-?[\d.]+)", output)

    def end(self) -> None:
        if self.script and self.script.poll() is None:
            for process in psutil.Process(self.script.pid).children():
                process.kill()
            self.script.kill()
            self.script.wait()
        self._node.ask_to_leave()
        self._node.wait()
        self._node.release()


async def measure(folder: Path) -> dict[str, Any]:
    async with AsyncExitStack() as stack:
        peer = bootstrap_peer(folder / "run.toml", folder / "first-peer", folder / "first-peer.log")
        invite = await stack.enter_async_context(peer)
        session = await stack.enter_async_context(aiohttp.ClientSession())
        plain, group = (Member(folder / name, invite, session) for name in ("plain", "group"))
        for member, launcher in ((plain, ()), (group, TORCHRUN)):
            stack.callback(member.end)
            await member.start(launcher)
        together = await plain.watch()
        assert group.script
        ranks = psutil.Process(group.script.pid).children()
        next(rank for rank in ranks if rank.environ()["RANK"] == "1").kill()
        after_kill = await plain.watch()
        await group.checksums()
        await group.start(TORCHRUN)
        finish = cli_command("finish", "--dir", str(folder / "first-peer"))
        await (await asyncio.create_subprocess_exec(*finish)).wait()
        checksums = [*await plain.checksums(), *await group.checksums()]
        statuses = [await member.status() for member in (plain, group)]
    return {
        "together": together,
        "after_kill": after_kill,
        "checksums": checksums,
        "anchors": [[p["digest"] for p in status["fragments"]] for status in statuses],
        "tokens_merged": [status["tokens"]["merged"] for status in statuses],
        "loss": statuses[0]["learner"]["loss"],
    }


def report(result: dict[str, Any]) -> str:
    rows = [
        (name, window["steps"], window["merges"], f"{window['longest_gap_s']:.1f} s")
        for name, window in (
            ("together", result["together"]),
            ("after the kill", result["after_kill"]),
        )
    ]
    columns = [f"plain member, {WINDOW_S:.0f} s", "steps", "merges", "longest gap between its own"]
    plain, group = result["anchors"]
    return (
        f"{table(columns, rows)}\n\n"
        f"Identical anchors on both nodes at the end: {'yes' if plain == group else 'NO'}.\n"
        f"The final model's output on the plain process and both ranks: {result['checksums']}."
    )


def main() -> None:
    source, names = EXAMPLE.read_text(), dict[str, Any]()
    exec(source[: source.index("\ndevice = ")], names)
    with tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-") as folder:
        p2pdiloco.new_run(names["Model"](), Path(folder, "run.toml"))
        result = {"machine": machine(), **asyncio.run(measure(Path(folder)))}
        spec = signed_spec(Path(folder, "first-peer"))
    write(OUTPUT, result, report(result), {"spec": spec, "window_s": WINDOW_S})


if __name__ == "__main__":
    main()
