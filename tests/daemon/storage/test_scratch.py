"""Large states stay out of memory, and have the same bits whatever the disk does."""

import asyncio
import errno
import os
import re
import sys
import tracemalloc
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import psutil
import pytest

from p2pdiloco.compress.codec import decode, encode
from p2pdiloco.optim.fragment_state import (
    StateDamagedError,
    make_state,
    pack_state,
    payload_digest,
    unpack_state,
    verify_digest,
)
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.optim.merge import merge
from p2pdiloco.optim.outer import nesterov_step
from p2pdiloco.optim.paging import pieces, release
from p2pdiloco.optim.replica import Replica
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.storage.partial_downloads import PartInfo
from p2pdiloco_daemon.storage.scratch import IS_SUPPORTED, LARGE_BYTES, Scratch
from p2pdiloco_daemon.storage.store import Store
from p2pdiloco_daemon.system.processes.shared_memory import (
    SharedTensors,
    memory_bytes,
    open_memory_file,
)

pytestmark = pytest.mark.skipif(not IS_SUPPORTED, reason="scratch files need Linux")

SHAPES = {"a": (7,), "b": (200_003,), "embedding": (2_900_001,), "z": (5, 3)}
(FRAGMENT,) = plan_fragments(SHAPES, 1, ["embedding"])
ANCHOR, MOMENTUM, LOCAL = np.random.default_rng(0).random((3, FRAGMENT.size), np.float32)
BASE = make_state(0, 0, ANCHOR, MOMENTUM)
PAYLOAD = encode(ANCHOR - LOCAL, "int8")
NEXT = make_state(
    0, 1, *nesterov_step(ANCHOR, MOMENTUM, decode(PAYLOAD, FRAGMENT.size, "int8"), 0.5, 0.3)
)
LITTLE_BYTES = 1 << 20


@pytest.fixture
def replica(tmp_path: Path) -> Replica:
    made = Replica(
        [FRAGMENT], outer_learning_rate=0.5, outer_momentum=0.3, wire="int8", merge_rule="rda"
    )
    made.scratch = Scratch(tmp_path)
    made.put(BASE)
    return made


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with Store(tmp_path, 1) as opened:
        yield opened


def resident_bytes(directory: Path) -> int:
    maps = [each for each in psutil.Process().memory_maps() if str(directory) in each.path]
    assert maps
    return sum(each.rss for each in maps)


def test_working_in_pieces_gives_the_bits_of_whole_vectors(replica: Replica) -> None:
    assert replica.encode_outer_gradient(0, 0, LOCAL) == PAYLOAD
    assert replica.apply(0, 1, PAYLOAD).digest == NEXT.digest
    deltas = [replica.check_contribution(0, each) for each in (PAYLOAD, encode(LOCAL, "int8"))]
    whole = merge([delta[:] for delta in deltas], [1, 2], FRAGMENT, "rda")
    assert replica.merge(0, [(deltas[0], 1), (deltas[1], 2)]) == encode(whole, "int8")


def test_a_round_never_allocates_a_whole_vector(replica: Replica) -> None:
    tracemalloc.start()
    try:
        replica.encode_outer_gradient(0, 0, LOCAL)
        parts = [(replica.check_contribution(0, PAYLOAD), 1.0) for _ in range(3)]
        replica.apply(0, 1, replica.merge(0, parts))
        assert tracemalloc.get_traced_memory()[1] < ANCHOR.nbytes
    finally:
        tracemalloc.stop()


def test_states_leave_memory_after_use(replica: Replica, store: Store, tmp_path: Path) -> None:
    replica.put(state := replica.apply(0, 1, PAYLOAD))
    replica.encode_outer_gradient(0, 1, LOCAL)
    store.save_snapshot(state, None)
    loaded = store.load(0)
    assert loaded and loaded.state.digest == NEXT.digest
    assert store.scratch.num_bytes and resident_bytes(tmp_path) < 2 * LITTLE_BYTES


def test_a_fetch_stays_out_of_memory_across_a_restart(
    replica: Replica, store: Store, tmp_path: Path
) -> None:
    packed = pack_state(NEXT)

    async def fetch(chunks: slice) -> bytearray:
        with ThreadPoolExecutor(1) as thread:
            arrivals = NodeStorage(replica, store, thread, thread).arrivals
            body = await arrivals.download(0, PartInfo(1, NEXT.digest, len(packed)))
            for chunk in reversed(range(body.num_chunks)[chunks]):
                body.data[body.span(chunk)] = packed[body.span(chunk)]
                body.on_chunk(chunk)
            return body.data

    asyncio.run(fetch(slice(0, None, 2)))
    data = asyncio.run(fetch(slice(1, None, 2)))
    assert resident_bytes(tmp_path) < LITTLE_BYTES
    assert unpack_state(data, 0, FRAGMENT.size, NEXT.digest).version == 1


@pytest.mark.parametrize(("call", "num_allowed"), [("posix_fallocate", 0), ("pwrite", 9)])
def test_a_full_disk_costs_memory_and_one_warning(
    replica: Replica,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    call: str,
    num_allowed: int,
) -> None:
    allowed = [getattr(os, call)] * num_allowed

    def fill_up(*arguments: object) -> object:
        if not allowed:
            raise OSError(errno.ENOSPC, "No space left on device")
        return allowed.pop()(*arguments)

    monkeypatch.setattr(os, call, fill_up)
    assert pack_state(replica.apply(0, 1, PAYLOAD)) == pack_state(NEXT)
    assert caplog.text.count("No space left") == 1


def test_damage_to_a_scratch_file_is_noticed(replica: Replica) -> None:
    state = replica.apply(0, 1, PAYLOAD)
    (file,) = replica.scratch._files
    os.pwrite(file.fd, b"damage", 1000)
    with pytest.raises(StateDamagedError):
        verify_digest(state)


def test_files_have_no_name_and_do_not_pile_up(tmp_path: Path) -> None:
    scratch, num_fds = Scratch(tmp_path), psutil.Process().num_fds()
    for _ in range(5):
        scratch.allocate(LARGE_BYTES)
    assert scratch.num_bytes == LARGE_BYTES and not any(tmp_path.iterdir())
    assert psutil.Process().num_fds() <= num_fds + 1


def test_a_merge_is_served_from_its_file_unless_that_is_damaged(
    store: Store, tmp_path: Path
) -> None:
    store.save_merge(0, 1, b"payload", b"record")
    part = store.merge_part(0, 1, payload_digest(b"payload"))
    assert part and part.path.read_bytes()[part.offset :] == b"payload"
    part.path.write_bytes(part.path.read_bytes()[:-1] + b"!")
    with Store(tmp_path, 1, is_locked=True) as restarted:
        assert restarted.merge_part(0, 1, payload_digest(b"payload")) is None


def test_shared_memory_is_returned_without_touching_other_fragments() -> None:
    sizes = [5, FRAGMENT.size, 5]
    with os.fdopen(open_memory_file(memory_bytes(sizes))) as file:
        memory = SharedTensors(file.fileno(), sizes)
        before, large, after = memory.outgoing
        before[:], large[:], after[:] = 1, LOCAL, 1
        assert np.array_equal(memory.move_out(large), LOCAL)
        assert before.all() and after.all()
        assert os.fstat(file.fileno()).st_blocks * 512 < LITTLE_BYTES


def test_on_linux_the_size_of_dev_shm_limits_no_python(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)  # as in conda's build
    with os.fdopen(open_memory_file(memory_bytes([5]))) as file:
        assert os.readlink(f"/proc/self/fd/{file.fileno()}").startswith("/memfd:")
        assert not os.get_inheritable(file.fileno())


def test_without_memfd_shared_memory_is_no_file_on_a_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    with os.fdopen(open_memory_file(memory_bytes([5]))) as file:
        SharedTensors(file.fileno(), [5]).incoming[0][:] = 1
        assert SharedTensors(file.fileno(), [5]).incoming[0].all()
        assert re.fullmatch(
            r"/dev/shm/.* \(deleted\)", os.readlink(f"/proc/self/fd/{file.fileno()}")
        )


def test_collected_pieces_never_enter_memory(tmp_path: Path) -> None:
    values = Scratch(tmp_path).collect(pieces(ANCHOR), ANCHOR.size)
    assert resident_bytes(tmp_path) == 0
    assert np.array_equal(values, ANCHOR)


@pytest.mark.parametrize("room_bytes", [0, 300_000, 1 << 20])
def test_collected_pieces_survive_a_disk_that_fills(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, room_bytes: int
) -> None:
    write = os.pwrite

    def write_what_fits(fd: int, data: memoryview, offset: int) -> int:
        if offset >= room_bytes:
            raise OSError(errno.ENOSPC, "No space left on device")
        return write(fd, data[: room_bytes - offset], offset)

    monkeypatch.setattr(os, "pwrite", write_what_fits)
    values = Scratch(tmp_path).collect(pieces(ANCHOR), ANCHOR.size)
    release(values)
    assert np.array_equal(values, ANCHOR)
