"""Every parser returns a value or its documented error; see `Target.check` for the promises."""

from dataclasses import replace
from random import Random
from typing import get_args

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from benchmarks.harness.fuzz import samples
from benchmarks.harness.fuzz.mutations import mutate
from benchmarks.harness.fuzz.tally import Tally
from benchmarks.harness.fuzz.targets import TARGETS, Target
from p2pdiloco.protocol import wire
from p2pdiloco.protocol.signed import orders
from p2pdiloco_daemon.training.rl.dispatch import turn_wire

every_target = pytest.mark.parametrize("name", TARGETS)


def mutants(target: Target, rng: Random) -> list[bytes]:
    once = [mutate(rng.choice(target.seeds), rng) for _ in range(10)]
    twice = [mutate(data, rng) for data in once]
    return [data[:4096] for data in once + twice]


@every_target
def test_valid_input_is_accepted_and_packs_to_the_same_bytes(name: str) -> None:
    target = TARGETS[name]
    for seed in target.seeds:
        assert target.check(seed)
        assert not target.pack or target.pack(target.parse(seed)) == seed


@pytest.mark.slow
@every_target
@settings(max_examples=30, derandomize=True, deadline=None)
@given(rng=st.randoms(use_true_random=True), noise=st.binary())
def test_damaged_input_gives_a_value_or_the_documented_error(
    name: str, rng: Random, noise: bytes
) -> None:
    for data in (noise, *mutants(TARGETS[name], rng)):
        TARGETS[name].check(data)


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in TARGETS if TARGETS[name].is_signed])
def test_a_signature_covers_every_byte_of_content(name: str) -> None:
    for seed in TARGETS[name].seeds:
        for at, byte in enumerate(seed):
            TARGETS[name].check(seed[:at] + bytes([byte ^ 1]) + seed[at + 1 :])


def test_every_kind_of_message_has_a_sample() -> None:
    kinds = get_args(wire.Message | turn_wire.Request | turn_wire.Response)
    assert set(kinds) <= {type(each) for each in (*samples.MESSAGES, *samples.TURNS)}


@pytest.mark.parametrize(
    "broken",
    [
        replace(TARGETS["order"], parse=orders.unpack_order),
        replace(TARGETS["message"], parse=msgpack.unpackb, pack=None),
        replace(TARGETS["message"], pack=lambda _: wire.pack(wire.Left(incarnation=1))),
    ],
    ids=["no signature check", "a library's error escapes", "packing loses content"],
)
def test_a_planted_fault_is_found(broken: Target) -> None:
    tally = Tally()
    for seed in range(10):
        for data in mutants(broken, Random(seed)):
            tally.run(broken, data)
    assert tally.failures
