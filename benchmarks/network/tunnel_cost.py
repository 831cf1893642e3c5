"""Measures what the tunnel costs while one host fetches a large body from another.

The hosts are the product's, each in a process of this module inside the lab. The CPU time is that
of the tunnel's process at each end. The baseline is the same body over TCP, between hosts that can
be dialed.
"""

import asyncio
import json
import random
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil
from aiohttp import web

from benchmarks.harness.network.lab import UNSHAPED, Host, Rate, open_lab
from benchmarks.harness.network.stand_in_relay import running_stand_in
from p2pdiloco_bootstrap.libp2p.without_torch import leave_out_torch

BLOCK = random.Random(0).randbytes(1 << 18)
"""Streams between peers are compressed, which must not help here."""
FETCH_S = 10.0
WARM_UP_S = 2.0
IDLE_S = 5.0


def measure_cost() -> dict[str, Any]:
    home = Rate(up=20, down=100)
    return {
        "tcp_at_20_mbit": _fetch_between(home, 0.04, is_tunnelled=False),
        "tunnel_at_20_mbit": _fetch_between(home, 0.04, is_tunnelled=True),
        "tunnel_unshaped": _fetch_between(UNSHAPED, 0.0, is_tunnelled=True),
    }


def _fetch_between(link: Rate, round_trip_s: float, is_tunnelled: bool) -> dict[str, Any]:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory("-cost")))
        lab = stack.enter_context(open_lab())
        make_host = lab.behind_nat if is_tunnelled else lab.public
        sender, receiver = make_host("sender", link), make_host("receiver", link)
        server = lab.public("relay")
        sender.congestion_control("cubic")
        if round_trip_s:
            lab.impair(round_trip_s)
        url = stack.enter_context(running_stand_in(server)).url if is_tunnelled else ""
        serving = stack.enter_context(_start_host(sender, folder, url))
        assert serving.stdout
        sender_pid, address = json.loads(serving.stdout.readline())
        fetching = stack.enter_context(_start_host(receiver, folder, url, address, str(sender_pid)))
        assert fetching.stdout
        return dict(json.loads(fetching.stdout.readline()))


def _start_host(host: Host, folder: Path, *arguments: str) -> subprocess.Popen[bytes]:
    """Starts a host that ends when its standard input closes."""
    module = "benchmarks.network.tunnel_cost"
    command = [*host.prefix, sys.executable, "-m", module, str(folder / host.name), *arguments]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)


async def _run_host(key: str, url: str, address: str = "", sender_pid: str = "") -> None:
    # These are imported late, after `leave_out_torch`.
    from benchmarks.harness.network.gates import member_gate
    from p2pdiloco_bootstrap.libp2p.host import open_host
    from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
    from p2pdiloco_bootstrap.libp2p.transport.serving import new_application
    from p2pdiloco_bootstrap.libp2p.transport.streams import peer_url
    from p2pdiloco_daemon.network.audience import wait_for_audience

    options = HostOptions(
        identity_path=Path(key),
        gate=member_gate(Path(key)),
        listen=("0.0.0.0", 8601 if address else 8600),
        bootstraps=(address,) if address else (),
        tunnel_relays=(url,) if url else (),
    )
    app = new_application(1000)
    app.router.add_get("/body", _send_endless_body)
    async with open_host(options) as host, host.serving(app):
        if not address:
            audience = await wait_for_audience(host, lambda _: None)
            print(json.dumps([host.tunnel and host.tunnel.pid, audience.addresses[0]]), flush=True)
            await asyncio.to_thread(sys.stdin.read)
            return
        sender = address.rpartition("/")[2]
        pids = {"sender": int(sender_pid), "receiver": host.tunnel.pid} if host.tunnel else {}
        tunnels = {end: psutil.Process(pid) for end, pid in pids.items()}
        await asyncio.sleep(WARM_UP_S)
        figures = await _idle_cost(tunnels)
        async with host.session().get(peer_url(sender, "/body")) as response:
            await _read_for(response.content, WARM_UP_S)
            figures |= await _busy_cost(response.content, tunnels)
        print(json.dumps(figures | {"path": host.paths()[sender].words}), flush=True)


async def _idle_cost(tunnels: dict[str, psutil.Process]) -> dict[str, Any]:
    if not tunnels:
        return {}
    before_s = _cpu_s(tunnels["receiver"])
    await asyncio.sleep(IDLE_S)
    return {"idle_share_of_a_core": round((_cpu_s(tunnels["receiver"]) - before_s) / IDLE_S, 3)}


async def _busy_cost(body: Any, tunnels: dict[str, psutil.Process]) -> dict[str, Any]:
    before_s = {end: _cpu_s(process) for end, process in tunnels.items()}
    python_before_s = {end: _python_cpu_s(process) for end, process in tunnels.items()}
    megabytes = await _read_for(body, FETCH_S) / 1e6
    figures: dict[str, Any] = {"mb_per_s": round(megabytes / FETCH_S, 2)}
    for end, process in tunnels.items():
        cpu_ms = 1000 * (_cpu_s(process) - before_s[end])
        figures[f"{end}_cpu_ms_per_mb"] = round(cpu_ms / megabytes, 1)
        python_ms = 1000 * (_python_cpu_s(process) - python_before_s[end])
        figures[f"{end}_of_which_in_iroh"] = round((cpu_ms - python_ms) / megabytes, 1)
        figures[f"{end}_memory_mb"] = round(process.memory_info().rss / 1e6)
    return figures


async def _read_for(body: Any, seconds: float) -> int:
    num_bytes, deadline = 0, time.monotonic() + seconds
    while time.monotonic() < deadline:
        num_bytes += len(await body.readany())
    return num_bytes


async def _send_endless_body(request: web.Request) -> web.StreamResponse:
    response = web.StreamResponse()
    await response.prepare(request)
    try:
        while True:
            await response.write(BLOCK)
            await asyncio.sleep(0)
    except ConnectionError:
        return response


def _cpu_s(process: psutil.Process) -> float:
    times = process.cpu_times()
    return times.user + times.system


def _python_cpu_s(process: psutil.Process) -> float:
    """Returns the time of the main thread. The others are iroh's."""
    main = next(thread for thread in process.threads() if thread.id == process.pid)
    return main.user_time + main.system_time


if __name__ == "__main__":
    leave_out_torch()
    asyncio.run(_run_host(*sys.argv[1:]))
