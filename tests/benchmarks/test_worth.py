"""The metric of `benchmarks.worth`, and the links that its swarms run on."""

import asyncio

import pytest

from benchmarks.harness.reporting import RESULTS, read_json
from benchmarks.harness.virtual_clock import run_virtual
from benchmarks.harness.virtual_network import GOODPUT, Link
from benchmarks.worth import report, worth, worth_of

LADDER = {1: 1.4, 2: 1.3, 4: 1.24}


@pytest.mark.parametrize(
    ("loss", "machines"), [(1.5, 0.5), (1.4, 1), (1.35, 2**0.5), (1.24, 4), (1.18, 8)]
)
def test_worth_is_interpolated_in_the_logarithm_of_the_machines(loss, machines) -> None:
    assert worth(loss, LADDER) == pytest.approx(machines)


def test_more_time_costs_worth_and_less_earns_none() -> None:
    runs = ({"loss": 1.24, "time_share": share} for share in (0.5, 1, 2))
    assert [worth_of(run, LADDER) for run in runs] == pytest.approx([4, 4, 2])


def test_the_stored_table_is_that_of_the_stored_runs() -> None:
    assert (RESULTS / "worth.md").read_text() == report(read_json(RESULTS / "worth")) + "\n"


def test_transfers_share_an_uplink_and_do_not_exceed_it() -> None:
    async def ends() -> list[float]:
        link, now = Link(rate=10_000), asyncio.get_running_loop().time

        async def carry(num_bytes: int) -> float:
            await link.carry(num_bytes, Link())
            return now()

        return list(await asyncio.gather(carry(100_000), carry(10_000)))

    large, small = run_virtual(ends())
    assert large == pytest.approx(11 / GOODPUT, rel=0.01) and 1.5 < small < 2.5
