"""Gossip's estimates of traffic and memory, against what each topology really sends."""

from collections.abc import Sequence

import pytest

from p2pdiloco.planning.gossip import DENSITY_USUAL, RETURNING_MAX, MixSizes
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.mixing_plan import GossipPlan
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import GenesisSpec, Manifest, RunSpec, SyncSpec, TensorLayout
from p2pdiloco.strategies.gossip import settings
from p2pdiloco.strategies.gossip.topology import sweep_rounds


def run_of(mix: str) -> tuple[RunSpec, GossipPlan, MixSizes]:
    sync = SyncSpec.model_validate({"strategy": "gossip", "mix": mix, "num_fragments": 1})
    tensors = (TensorLayout(name="weight", shape=(10**6,)),)
    genesis = GenesisSpec(
        num_parameters=10**6,
        tensors=tensors,
        state_digests=("0" * 64,),
        manifest=Manifest(task="text"),
    )
    spec = with_defaults(RunSpec(name="a", sync=sync)).with_genesis(genesis)
    plan = settings.gossip_plan(spec, "run")
    assert plan and plan.sizes
    return spec, plan, plan.sizes


def partners_by_round(plan: GossipPlan, me: PeerId, members: Sequence[PeerId]) -> list[set[PeerId]]:
    rounds = range(sweep_rounds(len(members)))
    return [set(plan.mix1(me, members, number, plan.seed).partners) for number in rounds]


@pytest.mark.parametrize("mix", settings.PARTNERS)
def test_the_estimates_are_those_of_the_busiest_member_in_swarms_of_all_sizes(mix: str) -> None:
    spec, plan, sizes = run_of(mix)
    difference_bytes = run_of("ring")[2].mix1_bytes(2, DENSITY_USUAL)
    capacity = RETURNING_MAX if settings.partners_return(spec) else 0
    for num_members in range(2, 66):
        members = [PeerId(str(index)) for index in range(num_members)]
        sent_bytes = []
        for me in members:
            rounds = partners_by_round(plan, me, members)
            num_distinct = len(set().union(*rounds))
            vector_bytes = difference_bytes if num_distinct <= capacity else sizes.whole_bytes
            sent_bytes.append(max(map(len, rounds)) * vector_bytes)
            assert min(num_distinct, capacity) <= settings.num_remembered(spec), num_members
        assert sizes.mix1_bytes(num_members, DENSITY_USUAL) == max(sent_bytes), num_members
