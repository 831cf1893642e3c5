"""From a run's spec to who mixes with whom, and which tensors are waited for."""

import pytest

from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import GenesisSpec, Manifest, OuterSpec, RunSpec, SyncSpec, TensorLayout
from p2pdiloco.strategies.gossip.settings import (
    blocking_mix,
    gossip_plan,
    has_partner_mix2,
    mix_step,
    mixing_bytes_per_parameter,
    outer_parts,
    unmixed_scale,
)
from p2pdiloco.strategies.gossip.topology import PAIRS, Groups, hypercube

SHAPES = {
    "model.embed_tokens.weight": (256, 8),
    "model.layers.0.mlp.weight": (8, 8),
    "model.layers.1.mlp.weight": (8, 8),
    "model.layers.2.mlp.weight": (8, 8),
    "model.norm.weight": (8,),
}


def spec_of(**sync: object) -> RunSpec:
    tensors = tuple(
        TensorLayout(name=name, shape=shape, is_embedding="embed" in name)
        for name, shape in SHAPES.items()
    )
    num = sum(size for size in (2048, 64, 64, 64, 8))
    settings = SyncSpec.model_validate({"num_fragments": 3, **sync})
    genesis = GenesisSpec(
        num_parameters=num,
        tensors=tensors,
        state_digests=("ab" * 32,) * 3,
        manifest=Manifest(task="text"),
    )
    return RunSpec(name="first", sync=settings, genesis=genesis)


def test_a_run_with_synchronizers_has_no_plan() -> None:
    assert gossip_plan(spec_of(), "run") is None


def test_a_wait_share_of_0_leaves_out_mix2_and_its_memory() -> None:
    gossip = with_defaults(RunSpec(name="a", sync=SyncSpec(strategy="gossip")))
    factored = gossip.sync.model_copy(update={"strategy": "factored", "mix2_wait_share": 0.0})
    spec = gossip.model_copy(update={"sync": factored})
    assert blocking_mix(spec) is None
    assert mixing_bytes_per_parameter(spec) == mixing_bytes_per_parameter(gossip)


def factored_run(**sync: object) -> RunSpec:
    settings = SyncSpec.model_validate({"strategy": "factored", **sync})
    return with_defaults(RunSpec(name="a", sync=settings))


def test_a_factored_run_has_its_mix2_with_partners_which_needs_less_memory() -> None:
    sparse, dense = factored_run(), factored_run(wire="int8")
    assert has_partner_mix2(sparse)
    assert mixing_bytes_per_parameter(sparse) < mixing_bytes_per_parameter(dense)


@pytest.mark.parametrize("adaptive", [False, True])
def test_sync_adaptive_alone_decides_whether_rounds_follow_the_links(adaptive: bool) -> None:
    plan = gossip_plan(spec_of(strategy="gossip", adaptive=adaptive), "run")
    assert plan and (plan.sizes is not None) == adaptive


@pytest.mark.parametrize("keys", [{"wire": "int8"}, {"merge": "rda"}, {"adaptive": False}])
def test_other_codecs_merge_rules_and_fixed_rounds_keep_the_mix2_of_everybody(
    keys: dict[str, object],
) -> None:
    assert not has_partner_mix2(factored_run(**keys))


@pytest.mark.parametrize(
    ("mix", "mix1", "mix2"),
    [
        ("GlobalM1", Groups(16), None),
        ("GlobalM1LocalM2", Groups(16), Groups(3)),
        ("pairwise", PAIRS, None),
        ("hypercube", hypercube, None),
    ],
)
def test_the_instances_have_the_papers_names(mix: str, mix1: object, mix2: object) -> None:
    plan = gossip_plan(spec_of(strategy="gossip", mix=mix, mix_group=3), "run")
    assert plan and (plan.mix1, plan.mix2, plan.seed) == (mix1, mix2, "run")


def test_a_factored_run_gossips_its_starts_and_waits_for_a_quorum_of_all() -> None:
    plan = gossip_plan(spec_of(strategy="factored"), "run")
    assert plan and (plan.mix1, plan.mix2, plan.by_quorum) == (hypercube, Groups(16), True)
    gossip = gossip_plan(spec_of(strategy="gossip"), "run")
    assert gossip and not gossip.by_quorum


def test_only_the_ends_of_the_model_are_waited_for_where_the_run_says_so() -> None:
    spec = spec_of(strategy="gossip", mix="GlobalM1LocalM2", mix2_tensors="ends")
    names = {slot.name for part in outer_parts(spec) for slot in part.layout.slots}
    assert names == {name for name in SHAPES if "embed" in name or ".0." in name or ".1." in name}
    plan = gossip_plan(spec, "run")
    parts = outer_parts(spec)
    assert plan and plan.mix2_fragments == frozenset(
        p for p, part in enumerate(parts) if part.spans
    )
    assert {slot.name for part in outer_parts(spec_of()) for slot in part.layout.slots} == set(
        SHAPES
    )


@pytest.mark.parametrize(
    ("wire", "rate", "scale"), [("sparse", 1.0, 0.8), ("sparse", 0.5, 1.0), ("int8", 1.0, 1.0)]
)
def test_only_a_high_rate_for_sparse_merges_is_capped(wire: str, rate: float, scale: float) -> None:
    outer = OuterSpec(learning_rate=rate, momentum=0.0)
    assert unmixed_scale(RunSpec(name="first", outer=outer, sync=SyncSpec(wire=wire))) == scale


def test_half_steps_are_for_sparse_differences_and_sparse_runs_without_a_mix2() -> None:
    assert [mix_step(spec_of(wire="sparse", strategy=s)) for s in ("gossip", "factored")] == [
        0.5,
        1,
    ]
    assert mix_step(spec_of(mix_wire="sparse")) == 0.5
    assert mix_step(spec_of(mix_wire="sparse", mix="pairwise")) == mix_step(spec_of()) == 1
