"""Workers give what one process gives, and none outlives its pool or its parent."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import psutil
import pytest
from family_templates import QWEN3

from benchmarks.harness.asked_as_trained import reasoning_chat
from benchmarks.harness.daemons import wait_until
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.sharding.shards import write_shards
from p2pdiloco.data.tokenizing import examples, preparation
from p2pdiloco.data.tokenizing.preparation import Preparation
from p2pdiloco.errors import UserError
from p2pdiloco.registry import TaskName
from p2pdiloco.spec import DataSpec
from p2pdiloco_daemon.system.processes.worker_pool import WorkerPool

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux forks workers")


@pytest.fixture(autouse=True)
def own_environment() -> Iterator[None]:
    with patch.dict(os.environ):
        yield


def pid_of_worker(_item: int) -> int:
    return os.getpid()


def row(task: TaskName, number: int) -> object:
    if number % 17 == 3:
        return {"text": "Plain text. " * number}
    if task == "dpo":
        return {"prompt": f"Why {number}?", "chosen": "So. " * number, "rejected": "No."}
    return reasoning_chat(1 + number % 5, 10 + 7 * (number % 9), str(number))


@pytest.mark.slow
@pytest.mark.parametrize("task", ["chat", "dpo", "text"])
def test_shards_and_report_do_not_depend_on_the_cores(
    task: TaskName, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(preparation, "SEGMENT_CHARACTERS", 10_000)
    (tmp_path / "a.jsonl").write_text("\n".join(json.dumps(row(task, n)) for n in range(80)))
    data = DataSpec(source="files", paths=("a.jsonl",), sequence_length=256, skip_bad_rows=True)
    data = data.model_copy(update={"long_rows": "split" if task == "chat" else "truncate"})
    tokenizer = QWEN3.tokenizer()

    def prepared(num_cores: int, batch_rows: int) -> tuple[list[bytes], DataReport]:
        monkeypatch.setattr(examples, "BATCH_ROWS", batch_rows)
        folder = tmp_path / f"{num_cores}-{batch_rows}"
        report = DataReport()
        with WorkerPool(num_cores) as pool:
            _, made = Preparation(data, task, tokenizer, tmp_path, report).examples(None, pool.map)
            write_shards(made, task, tokenizer, 256, folder)
        return [path.read_bytes() for path in sorted(folder.iterdir())], report

    assert prepared(3, 4) == prepared(1, 4) == prepared(1, 1000)


@pytest.mark.parametrize(("num_cores", "num_items"), [(1, 50), (4, 2)])
def test_one_core_or_little_work_starts_no_process(num_cores: int, num_items: int) -> None:
    with WorkerPool(num_cores) as pool:
        assert set(pool.map(pid_of_worker, range(num_items))) == {os.getpid()}


def test_the_workers_end_with_the_block() -> None:
    with WorkerPool(2) as pool:
        workers = set(pool.map(pid_of_worker, range(50))) - {os.getpid()}
    assert 1 <= len(workers) <= 2 and not any(map(psutil.pid_exists, workers))


def test_a_killed_worker_is_named() -> None:
    def killed_at_the_end(item: int) -> None:
        if item == 9:
            os.kill(os.getpid(), signal.SIGKILL)

    with pytest.raises(UserError, match="was killed"), WorkerPool(2) as pool:
        list(pool.map(killed_at_the_end, range(10)))


BUSY = """
import time
from p2pdiloco_daemon.system.processes.worker_pool import WorkerPool
with WorkerPool(2) as pool:
    results = pool.map(time.sleep, [0, 0, 600, 600])
    print(flush=True)
    list(results)
"""


def test_the_workers_die_with_a_killed_parent() -> None:
    with subprocess.Popen([sys.executable, "-c", BUSY], stdout=subprocess.PIPE) as parent:
        assert parent.stdout and parent.stdout.readline()
        workers = psutil.Process(parent.pid).children()
        parent.kill()

    def has_ended(worker: psutil.Process) -> bool:
        try:
            return worker.status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True

    assert len(workers) == 2
    wait_until("the end of the workers", lambda: all(map(has_ended, workers)))
