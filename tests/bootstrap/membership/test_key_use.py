"""Two processes with one key find each other, and a process never finds its own past."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from benchmarks.harness.network.gates import member_gate
from p2pdiloco_bootstrap.libp2p.discovery import Discovery
from p2pdiloco_bootstrap.libp2p.host import Host, open_host
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_bootstrap.membership.key_use import PROOF_LASTS_S, KeyUse, Session, session_in


@pytest.mark.parametrize("clock_change_s", [-3600, 0, 3600])
def test_the_records_of_an_earlier_life_and_our_own_prove_nothing(clock_change_s: float) -> None:
    use = KeyUse()
    earlier = Session(use.session.started_at + clock_change_s, b"earlier", b"earliest")
    for number in range(4):
        found = use.session if number % 2 else earlier
        use.answer(found)
        use.judge(found, earlier.started_at + number)
    assert use.twin is None


def test_a_proof_lapses_and_cannot_be_replayed() -> None:
    now = 0.0
    use = KeyUse(lambda: now)
    twin = Session(0.0, b"twin", use.session.token)
    use.judge(twin, 1.0)
    assert use.is_later
    now += PROOF_LASTS_S
    use.judge(twin, 1.0)
    assert use.twin is None


@pytest.mark.parametrize("field", [None, 7, [], [1.0, b"a"], ["1", b"a", b"b"], [1.0, "a", b""]])
def test_a_missing_or_malformed_session_is_none(field: object) -> None:
    assert session_in(field) is None


@pytest.mark.slow
@pytest.mark.loopback
@pytest.mark.parametrize("lifetime_s", [100, 3600], ids=["clock behind", "clock ahead"])
def test_twins_find_each_other_in_the_dht(lifetime_s: float, tmp_path: Path) -> None:
    async def start(stack: AsyncExitStack, name: str, *bootstraps: str) -> Host:
        options = HostOptions(
            identity_path=tmp_path / name / "key",
            gate=member_gate(tmp_path / name / "key"),
            listen=("127.0.0.1", 0),
            bootstraps=bootstraps,
        )
        return await stack.enter_async_context(open_host(options))

    async def main() -> None:
        async with AsyncExitStack() as stack:
            hub = await start(stack, "hub")
            original = await start(stack, "original", *await hub.addresses())
            (tmp_path / "copy").mkdir()
            (tmp_path / "copy/key").write_bytes((tmp_path / "original/key").read_bytes())
            await Discovery(original, "run").announce()
            copy = await start(stack, "copy", *await hub.addresses())
            for _ in range(2):
                await Discovery(copy, "run").announce(lifetime_s=lifetime_s)
            assert not copy.key_use.twin, "So far it could be a restart at another address."
            while not (original.key_use.twin and copy.key_use.twin):
                await Discovery(original, "run").announce()
                await Discovery(copy, "run").announce(lifetime_s=lifetime_s)
            assert copy.key_use.is_later
            assert not original.key_use.is_later

    asyncio.run(main())
