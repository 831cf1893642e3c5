"""A node like `benchmarks.harness.paced_node` that logs the CPU time of each job on its vectors.

python -m benchmarks.harness.timed_node LOG PYTHON -P -m p2pdiloco_daemon.cli.main join ...
"""

import json
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

from p2pdiloco_daemon.cli import main as cli
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.system.processes.shared_memory import SharedTensors
from p2pdiloco_daemon.training.learner.supervision.delivery import Delivery
from p2pdiloco_daemon.training.learner.supervision.learner import Learner


class Job(NamedTuple):
    """One call of a function."""

    function: str
    ended: float
    """By `time.monotonic`, which all processes of a machine share."""
    cpu_s: float
    payload_bytes: int
    """The size of the payloads among its arguments."""


def read_jobs(log: Path) -> list[Job]:
    """Returns the jobs that a node has logged."""
    return [Job(*json.loads(line)) for line in log.read_text().splitlines()]


def _timed(function: Callable[..., Any], log: Path) -> Callable[..., Any]:
    def timed(*args: Any, **kwargs: Any) -> Any:
        started = time.thread_time()
        result = function(*args, **kwargs)
        cpu_s = time.thread_time() - started
        size = sum(len(each) for each in args if isinstance(each, bytes | bytearray | memoryview))
        with log.open("a") as file:
            print(json.dumps(Job(function.__name__, time.monotonic(), cpu_s, size)), file=file)
        return result

    return timed


def main() -> int:
    log = Path(sys.argv[1])
    compute = NodeStorage.compute

    def timed_compute(storage: NodeStorage, call: Any, *args: Any, **kwargs: Any) -> Any:
        return compute(storage, _timed(call, log), *args, **kwargs)

    Learner.module = "benchmarks.harness.paced_learner"
    with (
        patch.object(NodeStorage, "compute", timed_compute),
        patch.object(Delivery, "write", _timed(Delivery.write, log)),
        patch.object(SharedTensors, "move_out", _timed(SharedTensors.move_out, log)),
    ):
        return cli.main(sys.argv[6:])


if __name__ == "__main__":
    sys.exit(main())
