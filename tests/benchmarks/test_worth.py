"""The metric of `benchmarks.worth`, and the links that its swarms run on."""

import asyncio
import json
import statistics
from pathlib import Path

import pytest

from benchmarks.convergence.adapter_cells import ADAPTER_CELLS, AdapterCell, Alone
from benchmarks.convergence.adapter_report import arm_name, speed_up, speed_ups
from benchmarks.convergence.adapter_runs import AdapterJob, forecast
from benchmarks.harness.reporting import RESULTS, read_json
from benchmarks.harness.virtual_clock import run_virtual
from benchmarks.harness.virtual_network import GOODPUT, Link, VirtualNetwork
from benchmarks.worth import report, worth, worth_of
from p2pdiloco.spec import GenesisSpec, TensorLayout

STORED = read_json(RESULTS / "worth")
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


def test_a_speed_up_counts_the_time_to_the_final_model() -> None:
    cell, ladder = AdapterCell(steps=100), {100: 2.4, 200: 2.3, 400: 2.2}
    runs = ({"loss": 2.2, "time_share": share} for share in (1, 1.25))
    assert [speed_up(run, cell, ladder) for run in runs] == pytest.approx([4, 3.2])


def test_relayed_transfers_share_the_uplink_of_the_relay() -> None:
    async def end(relay: str | None) -> float:
        network = VirtualNetwork(links={name: Link(rate=1e5) for name in "abr"}, relay=relay)
        await asyncio.gather(network.respond("a", "b", 10**6), network.respond("b", "a", 10**6))
        return asyncio.get_running_loop().time()

    assert run_virtual(end("r")) == pytest.approx(2 * run_virtual(end(None)), rel=0.02)


def test_a_toy_adapter_learns_and_takes_the_links_of_a_large_one(tmp_path: Path) -> None:
    rows = ({"question": f"What is {n} + {n}?", "answer": f"#### {2 * n}"} for n in range(7000))
    (tmp_path / "sums.jsonl").write_text("\n".join(map(json.dumps, rows)))
    job = AdapterJob(tmp_path / "sums.jsonl", tmp_path, pretraining_steps=1)
    cell = AdapterCell(speeds=(1.0, 1.0), steps=12, is_relayed=True)
    run = job.swarm(cell, job.spec(24, 0, "0.3", {}))
    assert run["loss"] < job.alone(1, Alone(4, 5e-3), 0)["loss"] and not run["named"]
    assert run["time_share"] * cell.steps > 2 * 8.4  # a contribution and a merge, in turn


@pytest.mark.parametrize(
    ("name", "defaults"),
    [(n, d) for n in ADAPTER_CELLS for d in ("0.4", "0.5") if arm_name(n, d) in STORED],
)
def test_the_forecast_of_check_is_within_a_quarter_of_what_was_measured(name, defaults) -> None:
    cell = ADAPTER_CELLS[name]
    measured = statistics.mean(speed_ups(STORED, arm_name(name, defaults), cell))

    spec = AdapterJob.spec(cell.steps * cell.limit, 0, defaults, cell.settings)
    tensors = tuple(TensorLayout(name=f"t{i}", shape=(1,)) for i in range(12))
    digests = ("0" * 64,) * spec.sync.num_fragments
    genesis = GenesisSpec(num_parameters=12, tensors=tensors, state_digests=digests)
    assert forecast(cell, spec.with_genesis(genesis)) == pytest.approx(measured, rel=0.25)
