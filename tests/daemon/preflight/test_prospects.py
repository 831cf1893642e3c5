"""Before a run is signed, its length and the members' speed say which uplinks it needs."""

from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import EndSpec, GenesisSpec, RunSpec, TensorLayout
from p2pdiloco_daemon.preflight.merge_costs import merge_costs
from p2pdiloco_daemon.preflight.prospects import card_step_s, prospect_of, prospect_warning

NUM, STEP_TOKENS = 135_000_000, 4096
CARD_S = card_step_s(NUM, STEP_TOKENS)


def run_of(tokens: int) -> RunSpec:
    tensors = tuple(TensorLayout(name=name, shape=(NUM // 3,)) for name in "abc")
    genesis = GenesisSpec(num_parameters=NUM, tensors=tensors, state_digests=("0" * 64,) * 3)
    return with_defaults(RunSpec(name="a", end=EndSpec(tokens=tokens))).with_genesis(genesis)


def test_shorter_runs_and_faster_members_need_faster_links() -> None:
    def least(tokens: int, step_s: float) -> int | None:
        return prospect_of(run_of(tokens), "cards", step_s, STEP_TOKENS).uplink_mbit_min

    assert [least(tokens, CARD_S) for tokens in (20 * NUM, NUM, 10**6)] == [2, 50, None]
    assert least(NUM, 100 * CARD_S) == 1


def test_only_a_run_that_falls_short_on_a_typical_uplink_is_warned() -> None:
    long, short = (
        prospect_warning(run, prospect_of(run, "cards", CARD_S, STEP_TOKENS))
        for run in (run_of(20 * NUM), run_of(NUM))
    )
    assert long is None and short and "17 bits" in short and "faster uplinks" in short
    assert "adapter" not in short


def test_the_costs_are_those_of_a_plan_that_fills_the_link_and_scales_the_batch() -> None:
    for cost in merge_costs(run_of(20 * NUM), CARD_S, run_s=9000):
        share = 8 * cost.payload_bytes / (cost.inner_steps_min * CARD_S * cost.uplink_mbit * 1e6)
        assert 0.1 < share < 0.3
    assert merge_costs(run_of(20 * NUM), CARD_S, run_s=9000)[0].batch_factor > 1
