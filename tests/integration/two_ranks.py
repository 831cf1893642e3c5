"""Runs a function of a test module on two gloo ranks, which are forked and so import little."""

import importlib
import json
import os
import sys
import tempfile
from collections.abc import Callable
from datetime import timedelta

import torch
import torch.distributed as dist
import torch.distributed.fsdp

from benchmarks.harness.launchers import Forked
from p2pdiloco_daemon.system.processes.parent_death import bind_to

PATIENCE = timedelta(seconds=120)


def on_two_ranks(function: Callable[..., None], *arguments: object) -> None:
    """Fails with their output unless both return. The arguments travel as JSON.

    For a function `_f`, the module's `before_f` runs once before the ranks part, if there is one.
    """
    with (
        tempfile.TemporaryDirectory() as folder,
        tempfile.TemporaryFile() as job,
        tempfile.TemporaryFile() as output,
    ):
        job.write(json.dumps([function.__module__, function.__name__, arguments, folder]).encode())
        job.seek(0)
        first = Forked().fork(__name__, [output.fileno(), job.fileno()])
        try:
            code = first.wait()
        finally:
            first.kill()
        output.seek(0)
        assert code == 0, output.read().decode(errors="replace")


def _main(job_fd: int) -> None:
    with open(job_fd, "rb") as job:
        module, name, arguments, folder = json.load(job)
    tests = importlib.import_module(module)
    function = getattr(tests, name)
    getattr(tests, f"before{name}", lambda: None)()
    first, second = os.getpid(), os.fork()
    assert second or bind_to(first)
    torch.set_num_threads(1)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    store = dist.FileStore(f"{folder}/store", 2)
    dist.init_process_group(
        "gloo", store=store, rank=int(not second), world_size=2, timeout=PATIENCE
    )
    function(*arguments)
    dist.barrier()
    if second:
        sys.exit(os.waitstatus_to_exitcode(os.waitpid(second, 0)[1]))


if __name__ == "__main__":
    _main(int(sys.argv[1]))
