"""The metric of `benchmarks.worth`, and the links that its swarms run on."""

import asyncio
import json
import statistics
from pathlib import Path

import pytest

from benchmarks.convergence.adapter_cells import ADAPTER_CELLS, Alone
from benchmarks.convergence.adapter_report import speed_up, speed_ups
from benchmarks.convergence.adapter_runs import AdapterJob, forecast
from benchmarks.convergence.drawn_groups import drawn_cells, stored_groups
from benchmarks.harness.convergence.adapter_cell import AdapterCell
from benchmarks.harness.reporting import RESULTS, read_json
from benchmarks.harness.virtual_clock import run_virtual
from benchmarks.harness.virtual_network import GOODPUT, Link, VirtualNetwork
from benchmarks.worth import report, worth, worth_of

STORED = read_json(RESULTS / "worth")
FITTED = read_json(Path(__file__).with_name("fitted_speed_ups"))
"""The mean speed-up of each cell. One with two figures ran with free and with charged merges."""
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


def sums(folder: Path) -> Path:
    rows = ({"question": f"What is {n} + {n}?", "answer": f"#### {2 * n}"} for n in range(7000))
    (path := folder / "sums.jsonl").write_text("\n".join(map(json.dumps, rows)))
    return path


@pytest.mark.slow
def test_a_toy_adapter_learns_and_takes_the_links_of_a_large_one(tmp_path: Path) -> None:
    job = AdapterJob(sums(tmp_path), tmp_path, pretraining_steps=1)
    cell = AdapterCell(speeds=(1.0, 1.0), steps=12, is_relayed=True)
    run = job.swarm(cell, job.spec(24, 0, {}))
    assert run["loss"] < job.alone(1, Alone(4, 5e-3), 0)["loss"] and not run["named"]
    assert run["time_share"] * cell.steps > 2 * 8.4  # a contribution and a merge, in turn


@pytest.mark.parametrize("name", FITTED)
def test_the_forecast_is_close_to_the_runs_that_it_was_fitted_to(name) -> None:
    cells = dict(ADAPTER_CELLS)
    for seed, index in stored_groups(FITTED):
        cells |= drawn_cells(seed, index)
    for measured in FITTED[name]:
        assert forecast(cells[name]) == pytest.approx(measured, rel=0.2)


@pytest.mark.parametrize(
    "name", [name for name, cell in ADAPTER_CELLS.items() if name in STORED and cell.has_grace]
)
def test_the_forecast_is_close_to_the_stored_runs(name) -> None:
    cell = ADAPTER_CELLS[name]
    measured = statistics.mean(speed_ups(STORED, name, cell))
    assert forecast(cell) == pytest.approx(measured, rel=0.2)


@pytest.mark.parametrize("name", ADAPTER_CELLS)
def test_the_limit_of_a_cell_is_the_mean_throughput_of_those_who_are_there(name) -> None:
    cell = ADAPTER_CELLS[name]
    throughputs = [sum(cell.speeds_at((n + 0.5) / 300)) for n in range(300)]
    assert statistics.mean(throughputs) == pytest.approx(cell.limit)


@pytest.mark.exhaustive
@pytest.mark.filterwarnings("ignore:`torch.jit.script_method` is deprecated")  # by the compiler
def test_compiled_passes_train_as_the_plain_ones_do(tmp_path: Path) -> None:
    jobs = (AdapterJob(sums(tmp_path), tmp_path, 1, compiles) for compiles in (False, True))
    plain, compiled = ([job.alone(5, Alone(n, 5e-3), 0)["loss"] for n in (1, 2)] for job in jobs)
    assert compiled == pytest.approx(plain, abs=1e-3)
