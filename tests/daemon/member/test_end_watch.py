"""A member that still fetches its files hears of the run's end."""

import asyncio
from types import SimpleNamespace as Stub
from typing import Any

import pytest
from protocol_builders import BOOT, Script, heads_at, make_node, make_records

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.protocol import events
from p2pdiloco.protocol.ending import ABSENT_S
from p2pdiloco.protocol.wire import SEAL, Seal
from p2pdiloco_daemon.member.end_watch import EndWatch, is_core_stranded, until_too_late
from p2pdiloco_daemon.network.client import Refused
from p2pdiloco_daemon.system.waiting import in_background

SEALED = Seal(heads_at([make_records(9, fragment=p) for p in (0, 1)]), 0)
OWNER_LEAVES_S = 99.0


def watched(answer: bytes | None) -> tuple[float | None, Seal | None]:
    """Returns when the node gives up, and the seal that its next start finds."""
    files: dict[str, Any] = {}

    def now() -> float:
        return asyncio.get_running_loop().time()

    async def get(*_: object) -> bytes:
        assert now() < OWNER_LEAVES_S, "an absent owner was dialed"
        if answer is None:
            raise Refused("owner", 404, "")
        return answer

    async def on_disk(work: Any, *arguments: object) -> Any:
        return work(*arguments)

    def new_watch() -> EndWatch:
        storage = Stub(disk=Stub(run=on_disk), load_json=files.get, save_json=files.__setitem__)
        return EndWatch(Stub(get=get), storage, "owner", lambda: now() < OWNER_LEAVES_S)

    async def run() -> tuple[float | None, Seal | None]:
        watch = new_watch()
        async with in_background(watch.ask(), "asking"):
            try:
                await asyncio.wait_for(until_too_late(watch.is_stranded), 600)
                left_at = round(now())
            except TimeoutError:
                left_at = None
        return left_at, await new_watch().seal()

    return run_virtual(run())


def test_it_fetches_on_while_the_owner_stays_and_then_leaves_and_remembers() -> None:
    assert watched(SEAL.dump_json(SEALED)) == (OWNER_LEAVES_S + ABSENT_S - 1, SEALED)


@pytest.mark.parametrize("answer", [b"null", b"[[[1]], -1]", None], ids=["no", "invalid", "old"])
def test_without_a_seal_it_keeps_fetching(answer: bytes | None) -> None:
    assert watched(answer) == (None, None)


def test_a_core_without_a_model_is_stranded_once_the_sealing_peer_has_gone() -> None:
    script = Script(make_node())
    assert not is_core_stranded(script.node)
    script.do(events.SealFound(SEALED))
    assert is_core_stranded(script.node)
    script.beat(
        BOOT, is_owner=True, has_learner=False, is_ending=True, is_sealed=True, heads=SEALED.heads
    )
    assert not is_core_stranded(script.node)
