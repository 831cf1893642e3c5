"""Merges of a mixture in which nobody uses expert 0, and only the first learner uses expert 1."""

from functools import cache
from random import Random
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from p2pdiloco.compress.codec import EncodedVector, decode, encode
from p2pdiloco.learn.inner_optimizer import InnerOptimizer
from p2pdiloco.models.presets import embedding_names, parameter_shapes
from p2pdiloco.optim.bounds import bounds_of, size_of
from p2pdiloco.optim.fragments import Fragment, plan_fragments
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.robust_merge import robust_merge
from p2pdiloco.optim.screening import direction_findings, size_findings
from p2pdiloco.spec import InnerSpec
from tests.library.learn.test_experts import mixture, shun, train

STACK = "model.layers.0.mlp.experts.gate_up_proj"
PARTS = [SimpleNamespace(peer=peer, steps=3, tokens=60, member=0, rate=1.0) for peer in "abcd"]


@cache
def changes(unused: tuple[int, ...]) -> dict[str, Vector]:
    model = mixture("gpt_oss")
    shun(model, list(unused))
    before = {name: each.detach().clone() for name, each in model.named_parameters()}
    train(model, InnerOptimizer(model, InnerSpec(optimizer="muon"), torch.device("cpu")), 3)
    return {n: (before[n] - p.detach()).flatten().numpy() for n, p in model.named_parameters()}


@cache
def fragment_of_the_stack() -> Fragment:
    """The worst case: the finest plan, in which the stack is a fragment by itself."""
    model = mixture("gpt_oss")
    shapes = parameter_shapes(model)
    plan = plan_fragments(shapes, len(shapes) - 1, embedding_names(model))
    return next(each for each in plan if [slot.name for slot in each.slots] == [STACK])


def contributions(wire: str) -> list[EncodedVector]:
    deltas = [changes((0,))[STACK], *[changes((0, 1))[STACK]] * 3]
    return [EncodedVector(encode(each, wire, 1 / 4), each.size, wire) for each in deltas]


def test_no_fragment_is_without_change_since_some_expert_of_each_stack_is_used() -> None:
    assert all(change.any() for change in changes((0, 1)).values())


@pytest.mark.parametrize(
    ("rule", "wire", "least"),
    [("mean", "int8", 0.24), ("rda", "int8", 0.24), ("senders", "sparse", 0.5)],
)
def test_an_unused_expert_stays_and_a_rare_one_follows_its_user(
    rule: str, wire: str, least: float
) -> None:
    fragment = fragment_of_the_stack()
    payload = robust_merge(contributions(wire), PARTS, fragment, rule, wire, 1 / 2).payload
    merged = decode(payload, fragment.size, wire).reshape(4, -1)
    wanted = changes((0,))[STACK].reshape(4, -1)[1]
    assert np.isfinite(merged).all() and not merged[0].any()
    assert least < merged[1] @ wanted / (wanted @ wanted) < 1.1


@pytest.mark.parametrize("wire", ["int8", "sparse"])
def test_using_other_experts_is_neither_bounded_nor_suspected(wire: str) -> None:
    deltas = contributions(wire)
    sizes = [size_of(each) for each in deltas]
    assert {(bound.scale, bound.tokens) for bound in bounds_of(PARTS, sizes)} == {(1, 60)}
    findings = size_findings(PARTS, sizes) + direction_findings(PARTS, sizes, deltas, Random(0))
    assert findings and all(each.evidence < 0 for each in findings)
