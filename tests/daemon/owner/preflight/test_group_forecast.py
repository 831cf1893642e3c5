"""Before a run is signed, its length and the members' speed say which uplinks it needs."""

from dataclasses import replace

import pytest

from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import (
    AdapterSpec,
    EndSpec,
    GenesisSpec,
    Manifest,
    ModelSpec,
    RunSpec,
    TensorLayout,
)
from p2pdiloco.spec.section import AWAITS_RECIPE
from p2pdiloco_daemon.owner.preflight.forecast import (
    UPLINKS_MBIT,
    Group,
    forecast,
    least_uplink_mbit,
)

NUM, STEP_TOKENS = 135_000_000, 4096
CARDS = Group(step_tokens=STEP_TOKENS, step_s=NUM * STEP_TOKENS / 1e13)
CARD_S = CARDS.step_s
SLOW_CARDS = Group(step_tokens=STEP_TOKENS, step_s=1.0)


def run_of(tokens: int) -> RunSpec:
    tensors = tuple(TensorLayout(name=name, shape=(NUM // 3,)) for name in "abc")
    genesis = GenesisSpec(
        num_parameters=NUM,
        tensors=tensors,
        state_digests=("0" * 64,) * 3,
        manifest=Manifest(task="text"),
    )
    return with_defaults(RunSpec(name="a", end=EndSpec(tokens=tokens))).with_genesis(genesis)


def test_shorter_runs_and_faster_members_need_faster_links() -> None:
    def least(tokens: int, step_s: float) -> int | None:
        return least_uplink_mbit(run_of(tokens), replace(CARDS, step_s=step_s))

    assert [least(tokens, CARD_S) for tokens in (20 * NUM, NUM, 10**6)] == [2, 50, None]
    assert least(NUM, 100 * CARD_S) == 1


def test_only_a_short_run_falls_short_on_a_typical_uplink() -> None:
    long, short = (forecast(run_of(tokens), CARDS.of(4, 5)).gain for tokens in (20 * NUM, NUM))
    assert not long.is_poor and short.is_poor and "17 bits" in short.reason


def test_a_forecast_can_be_of_any_group() -> None:
    alone, pair = (forecast(run_of(NUM), CARDS.of(size)).pace for size in (1, 2))
    assert pair.run_s == alone.run_s / 2


def test_the_costs_are_those_of_a_plan_that_fills_the_link_and_scales_the_batch() -> None:
    slow, usual, fast = (forecast(run_of(20 * NUM), CARDS.of(4, m)).cost for m in UPLINKS_MBIT)
    for cost in (slow, usual):
        share = 8 * cost.payload_bytes / (cost.inner_steps_min * CARD_S * cost.uplink_mbit * 1e6)
        assert 0.1 < share < 0.3
    assert slow.batch_factor > 1
    assert fast.payload_bytes > usual.payload_bytes
    assert fast.inner_steps_min > usual.inner_steps_min, "larger merges take more processor time"


def adapter_run(steps: int, size: int = 21 * 10**6, **sync: object) -> RunSpec:
    """Returns a run of `steps` for each of four members, by default rank 8 on a model of 8 B."""
    model, end = ModelSpec(checkpoint="base"), EndSpec(tokens=4 * steps * STEP_TOKENS)
    tables = {"name": "a", "model": model, "adapter": AdapterSpec(), "sync": sync, "end": end}
    spec = with_defaults(RunSpec.model_validate(tables, context=AWAITS_RECIPE))
    tensors = tuple(TensorLayout(name=f"t{i}", shape=(size // 12,)) for i in range(12))
    digests = ("0" * 64,) * spec.sync.num_fragments
    return spec.with_genesis(
        GenesisSpec(
            num_parameters=size,
            tensors=tensors,
            state_digests=digests,
            manifest=Manifest(task="text"),
        )
    )


def test_the_forecast_grows_with_members_and_uplinks_and_stays_below_their_number() -> None:
    run, sizes = adapter_run(600), (2, 4, 8)
    times_s = [forecast(run, SLOW_CARDS.of(size)).pace.run_s for size in (1, *sizes)]
    assert times_s == [2400, 1200, 600, 300]
    at_20 = []
    for size in sizes:
        slow, usual, fast = (forecast(run, SLOW_CARDS.of(size, m)).cost for m in UPLINKS_MBIT)
        assert 1 < slow.speed_up < usual.speed_up <= fast.speed_up < size
        at_20.append(usual.speed_up)
    assert at_20 == sorted(at_20) and not forecast(run, SLOW_CARDS.of(4, 5)).gain.is_poor


def test_the_forecast_takes_the_batch_that_the_overhead_calls_for() -> None:
    run, group = adapter_run(600), replace(SLOW_CARDS, overhead_s=0.9)
    alone_s = forecast(run, group.of(1)).pace.run_s
    assert alone_s == pytest.approx(2400 * (0.1 + 0.9 * 4 / 32))
    expected = forecast(run, group)
    assert expected.cost.batch_factor == 16
    assert expected.pace.run_s > alone_s / 4


def test_a_run_that_is_too_short_for_slow_links_names_faster_ones() -> None:
    run = adapter_run(40)
    assert "0.8 times the fastest machine's speed" in forecast(run, SLOW_CARDS.of(4, 5)).gain.reason
    assert least_uplink_mbit(run, SLOW_CARDS) > 5


@pytest.mark.parametrize("step_s", [0.5, 4.0, 60.0])
@pytest.mark.parametrize("steps", [12, 20, 50, 150])
def test_a_short_run_gets_a_dozen_merges_at_any_speed(steps: int, step_s: float) -> None:
    group = Group(step_tokens=STEP_TOKENS, step_s=step_s, overhead_s=step_s / 2)
    assert forecast(adapter_run(steps, 2_400_000), group).gain.num_merges > 11.9


def test_other_runs_get_no_forecast_that_was_not_fitted_to_them() -> None:
    for run in (run_of(20 * NUM), adapter_run(600, wire="int8")):
        assert forecast(run, SLOW_CARDS).cost.speed_up is None


def test_gossip_is_forecast_with_the_batch_that_its_nodes_would_take() -> None:
    fast = replace(SLOW_CARDS, step_s=0.1).of(4, uplink_mbit=5)
    short, long = (forecast(adapter_run(n, strategy="gossip"), fast) for n in (100, 60_000))
    assert long.cost.batch_factor > short.cost.batch_factor == 1


@pytest.mark.parametrize("strategy", ["quorum", "diloco", "gossip"])
def test_a_pair_is_forecast_by_its_own_merges(strategy: str) -> None:
    run = adapter_run(600, strategy=strategy, adaptive=False)
    pair, eight = (forecast(run, SLOW_CARDS.of(size, uplink_mbit=1)) for size in (2, 8))
    assert pair.cost.merge_s < pair.gain.period_s + 1e-6 < eight.gain.period_s
