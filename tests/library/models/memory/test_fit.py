"""A node fits a step to its machine, and the step stays the same."""

import math
from dataclasses import dataclass, replace

import numpy as np
import pytest
import torch
from tiny_checkpoint import tiny_model
from transformers import PreTrainedModel

from p2pdiloco.data.records import Example
from p2pdiloco.errors import NotFiniteError, TooLittleMemoryError
from p2pdiloco.learn import inner_loop
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.learn.loss import target_loss
from p2pdiloco.learn.mixed_precision import FIRST_LOSS_SCALE, GROWTH_STEPS, MixedPrecision
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.hardware.devices import AMPERE, CPU, MPS, RDNA3, VOLTA, DeviceTraits
from p2pdiloco.models.memory.fit import (
    LOGIT_CHUNK_VALUES,
    Device,
    Fit,
    Precision,
    Preferences,
    learner_bytes,
)
from p2pdiloco.models.memory.ladder import plan_fit, smallest_fit
from p2pdiloco.models.presets import parameter_shapes
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.recipes import fine_tuning
from p2pdiloco.spec import (
    AdapterSpec,
    DataSpec,
    Footprint,
    GenesisSpec,
    InnerSpec,
    Manifest,
    RunSpec,
    TensorLayout,
)

GB = 10**9
NO_WASTE = replace(CPU, heap_waste=0.0)
FOOTPRINT = Footprint(
    num_frozen_parameters=GB,
    num_quantizable_parameters=GB,
    activation_bytes_per_token=GB // 1000,
    checkpointed_bytes_per_token=GB // 10_000,
    example_tokens_max=1000,
)
RUN = fine_tuning("a", "base", DataSpec(), AdapterSpec()).with_genesis(
    GenesisSpec(
        num_parameters=6,
        tensors=(TensorLayout(name="a", shape=(6,)),),
        state_digests=("0" * 64,) * 6,
        manifest=Manifest(task="chat", files=(), footprint=FOOTPRINT, versions={}),
    )
)
EXAMPLES = [
    Example(np.random.default_rng(length).integers(300, size=length), np.arange(length) >= prompt)
    for length, prompt in [(9, 8), (40, 3), (17, 12), (25, 0)]
]


@pytest.mark.parametrize(
    ("free_gb", "expected"),
    [
        (10, Fit("float32", 4)),
        (8, Fit("float32", 2)),
        (5, Fit("float32", 1, True)),
        (4, Fit("bf16", 2)),
        (2.5, Fit("bf16", 1, True)),
        (2, Fit("4bit", 1)),
        (0.1, Fit("4bit", 1, True)),
    ],
)
def test_the_fastest_way_that_fits_is_chosen(free_gb: float, expected: Fit) -> None:
    assert plan_fit(RUN, Device(int(free_gb * GB), traits=NO_WASTE), Preferences()) == expected


def test_a_cpu_leaves_room_for_the_holes_in_its_heap() -> None:
    assert plan_fit(RUN, Device(10 * GB), Preferences()) == Fit("float32", 2)


def test_what_the_machine_s_owner_has_fixed_is_kept() -> None:
    wanted = Preferences(precision="4bit", micro_batch_size=3)
    assert plan_fit(RUN, Device(2 * GB), wanted) == Fit("4bit", 3, True)


def test_each_learner_that_was_killed_makes_the_next_one_smaller() -> None:
    device = Device(10 * GB, traits=NO_WASTE)
    fits = [plan_fit(RUN, device, Preferences(), kills) for kills in (1, 3, 4, 5, 9)]
    smallest = [Fit(precision, 1, True) for precision in ("float32", "bf16", "4bit", "4bit")]
    assert fits == [Fit("float32", 2), *smallest]


@pytest.mark.parametrize(
    ("model_type", "options"),
    [("llama", {}), ("gpt2", {}), ("gemma2", {"final_logit_softcapping": 0.1}), ("cohere", {})],
)
def test_the_loss_is_that_of_transformers(model_type: str, options: dict) -> None:
    model, nats = tiny_model(model_type, **options).eval(), 0.0
    for example in EXAMPLES:
        labels = torch.tensor(np.where(example.is_target, example.tokens, -100))[None]
        loss = model(torch.tensor(example.tokens)[None], labels=labels).loss
        nats += loss.item() * example.num_targets
    expected = nats / sum(example.num_targets for example in EXAMPLES)
    assert target_loss(model, EXAMPLES).item() == pytest.approx(expected, rel=1e-5)


@dataclass
class OneBatch:
    cursor: int = 0

    def next_batch(self, batch_size: int) -> list[Example]:
        self.cursor += batch_size
        return EXAMPLES


def loop_of(model: PreTrainedModel, fit: Fit) -> InnerLoop:
    fragments = plan_fragments(parameter_shapes(model), 1, ())
    return InnerLoop(model, OneBatch(), InnerSpec(), fragments, fit=fit)


def gradient_of(loop: InnerLoop) -> torch.Tensor:
    """Of the head in one step, before clipping."""
    seen: list[torch.Tensor] = []
    head = loop.model.lm_head.weight
    head.register_post_accumulate_grad_hook(lambda weight: seen.append(weight.grad.clone()))
    assert loop.step().tokens == sum(example.num_targets for example in EXAMPLES)
    return seen[-1]


@pytest.mark.parametrize("fit", [Fit("float32", 1), Fit("float32", 3), Fit("float32", 2, True)])
def test_the_gradient_does_not_depend_on_the_micro_batches(fit: Fit) -> None:
    whole = gradient_of(loop_of(tiny_model(), Fit("float32", 4)))
    torch.testing.assert_close(gradient_of(loop_of(tiny_model(), fit)), whole)


def short_of_memory(rows_max: int) -> PreTrainedModel:
    """Its backward pass fails half way, as a real allocation does."""
    longest = max(len(example.tokens) - 1 for example in EXAMPLES)

    def allocate(_module: object, _inputs: object, gradients: tuple[torch.Tensor]) -> None:
        if gradients[0].shape[:2].numel() > rows_max * longest:
            torch.empty(1 << 60)

    model = tiny_model()
    model.model.norm.register_full_backward_hook(allocate)
    return model


def test_out_of_memory_repeats_the_same_step_in_smaller_parts() -> None:
    whole = gradient_of(loop_of(tiny_model(), Fit("float32", 4)))
    loop = loop_of(short_of_memory(1), Fit("float32", 4))
    torch.testing.assert_close(gradient_of(loop), whole)
    assert (loop.fit, loop.cursor, loop.num_steps) == (Fit("float32", 1), 4, 1)


def test_what_never_fits_is_told() -> None:
    with pytest.raises(TooLittleMemoryError, match="out of memory on cpu with one sequence"):
        loop_of(short_of_memory(0), Fit("float32", 4)).step()


def test_a_step_in_fp16_has_the_gradient_of_float32() -> None:
    exact, half = (loop_of(tiny_model(), Fit(each, 2)) for each in ("float32", "fp16"))
    assert half.step().tokens == exact.step().tokens > 0
    moments = [each._optimizer.state()["exp_avg/model.norm.weight"] for each in (half, exact)]
    assert (moments[0] - moments[1]).norm() < 0.01 * moments[1].norm()


def test_a_step_that_overflows_fp16_is_skipped_until_the_scale_fits() -> None:
    loop = loop_of(tiny_model(), Fit("fp16", 4))
    loop._precision.loss_scale = 2.0**30
    before = loop.model.lm_head.weight.clone()
    skipped = loop.step()
    assert (skipped.tokens, loop.steps, loop._precision.loss_scale) == (0, [0], 2.0**29)
    assert math.isfinite(skipped.loss)
    assert torch.equal(loop.model.lm_head.weight, before)
    assert any(loop.step().tokens for _ in range(16))


def test_the_loss_scale_grows_again() -> None:
    precision = MixedPrecision("fp16", torch.device("cpu"))
    for is_finite in [False, *[True] * GROWTH_STEPS]:
        assert precision.loss_scale <= FIRST_LOSS_SCALE
        precision.update(is_finite)
    assert precision.loss_scale == FIRST_LOSS_SCALE


def steered(run: RunSpec) -> RunSpec:
    return run.model_copy(update={"inner": run.inner.model_copy(update={"autoscale": True})})


def test_a_card_takes_as_much_of_a_steered_batch_at_once_as_it_has_room_for() -> None:
    run, card = steered(RUN), Device(90 * GB, traits=AMPERE)
    assert plan_fit(run, card, Preferences()) == Fit("float32", 64)
    assert plan_fit(run, replace(card, free_bytes=10**15), Preferences()).micro_batch_size == 1024
    assert plan_fit(run, card, Preferences(), num_failures=1).micro_batch_size == 2
    assert plan_fit(run, Device(90 * GB), Preferences()).micro_batch_size == 4


@pytest.mark.parametrize(("wanted", "size"), [(3, 3), (24, 24), (512, 64)])
def test_a_micro_batch_beyond_the_spec_s_batch_raises_no_estimate(wanted: int, size: int) -> None:
    run, preferences = steered(RUN), Preferences(micro_batch_size=wanted)
    assert plan_fit(run, Device(90 * GB, traits=AMPERE), preferences).micro_batch_size == size
    assert smallest_fit(run, preferences, AMPERE).micro_batch_size == min(wanted, 4)


def test_a_card_that_emulates_bf16_holds_the_base_in_fp16() -> None:
    assert plan_fit(RUN, Device(int(2.5 * GB), traits=VOLTA), Preferences()) == Fit("fp16", 1, True)


def step_in_fp16(precision: MixedPrecision, value: float, gain: float) -> None:
    """Takes a step whose loss is value * gain ** 2, and whose gradient is gain ** 2."""
    weight = torch.tensor(value, requires_grad=True)
    precision.backward((weight.half() * gain * gain).float())
    precision.update(bool(weight.grad.isfinite()))


@pytest.mark.parametrize(
    ("value", "num_steps"), [(1.0, 3), (1e-3, 17)], ids=["forward", "backward"]
)
def test_an_overflow_that_no_loss_scale_cures_is_told_soon(value: float, num_steps: int) -> None:
    precision = MixedPrecision("fp16", torch.device("cpu"))
    for _ in range(num_steps - 1):
        step_in_fp16(precision, value, gain=300.0)
    with pytest.raises(NotFiniteError, match="overflows fp16"):
        step_in_fp16(precision, value, gain=300.0)


def test_single_batches_that_overflow_fp16_are_only_skipped() -> None:
    precision = MixedPrecision("fp16", torch.device("cpu"))
    for gain in [300.0, 1.0] * 20:
        step_in_fp16(precision, 1.0, gain)


def with_config(**sizes: int) -> RunSpec:
    assert RUN.genesis
    config = {"model_type": "llama", **sizes}
    return RUN.model_copy(update={"genesis": RUN.genesis.model_copy(update={"config": config})})


@pytest.mark.parametrize(
    ("traits", "precision", "is_fused"),
    [
        (AMPERE, "bf16", True),
        (AMPERE, "4bit", True),
        (VOLTA, "fp16", True),
        (RDNA3, "bf16", False),
        (MPS, "bf16", False),
    ],
)
def test_grouped_heads_count_their_weights_where_attention_is_unfused(
    traits: DeviceTraits, precision: Precision, is_fused: bool
) -> None:
    """SmolLM2-135M keeps 1.2 GB more for 1,024 tokens."""
    run = with_config(num_hidden_layers=30, num_attention_heads=9, num_key_value_heads=3)
    fit = Fit(precision, 1)
    more = learner_bytes(run, fit, traits) - learner_bytes(RUN, fit, NO_WASTE)
    assert more < 0.1 * GB if is_fused else 1.1 * GB < more < 1.3 * GB


def test_the_logits_of_a_signed_footprint_count_for_one_chunk_only() -> None:
    run, fit = with_config(vocab_size=50_000), Fit("float32", 4)
    spared = learner_bytes(RUN, fit, NO_WASTE) - learner_bytes(run, fit, NO_WASTE)
    assert spared == 12 * (4000 * 50_000 - LOGIT_CHUNK_VALUES)


def test_a_fit_grows_again_and_tries_ever_less_often(monkeypatch: pytest.MonkeyPatch) -> None:
    def allocate(_layer: object, _inputs: object) -> None:
        if is_short and model.training and not model.is_activation_checkpointing:
            failed_at.append(loop.num_steps)
            torch.empty(1 << 60)

    monkeypatch.setattr(inner_loop, "REGROWTH_STEPS_MIN", 2)
    model, is_short, failed_at = tiny_model(), True, []
    model.model.norm.register_forward_pre_hook(allocate)
    loop = loop_of(model, Fit("float32", 2))
    for _ in range(8):
        loop.step()
    assert (failed_at, loop.fit) == ([1, 1, 3, 7], Fit("float32", 1, True))
    is_short = False
    for _ in range(16):
        loop.step()
    assert loop.fit == Fit("float32", 2) and not model.is_activation_checkpointing


def test_under_autocast_an_adapter_keeps_no_copy_of_its_input() -> None:
    model = tiny_model().bfloat16()
    add_adapter(model, AdapterSpec(rank=2), 0)
    layer, kept = model.model.layers[0].mlp.up_proj, []
    inputs = torch.ones(5, 64, dtype=torch.bfloat16, requires_grad=True)
    with (
        torch.autograd.graph.saved_tensors_hooks(lambda t: kept.append(t) or t, lambda t: t),
        torch.autocast("cpu", torch.bfloat16),
    ):
        lowered = layer(inputs)
    assert {t.data_ptr() for t in kept if t.shape == inputs.shape} == {inputs.data_ptr()}
    torch.testing.assert_close(layer(inputs), lowered)
