"""Prepacking on small models, with real kernels and a clock that charges for each call."""

from collections.abc import Callable
from copy import deepcopy

import pytest
import torch
from rollout_builders import (
    VOCABULARY,
    generate,
    requests,
    small_engine,
    small_model,
    tokens_by_the_rule,
    tokens_of,
)
from torch import Tensor
from torch.nn.functional import linear
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedModel

from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.presets import cast, trained_parameters
from p2pdiloco.rollout import prepacked
from p2pdiloco.rollout.prepacked import PACKING_S_MAX, TOKENS_MAX, Matrix, prepack
from p2pdiloco.rollout.suffix import SuffixDrafter
from p2pdiloco.spec import AdapterSpec

pytestmark = pytest.mark.skipif(
    "fbgemm" not in torch.backends.quantized.supported_engines, reason="torch lacks FBGEMM"
)

WIDTH = 32
VALUES = WIDTH * WIDTH
COPY = 2 * 512 * WIDTH
"""The bytes of a prepacked matrix, with its padding."""
PLENTY = 1 << 30
KERNEL = "linear_dynamic_fp16"
PACKING = "linear_prepack_fp16"
PLAIN = "linear"


class Machine:
    """Counts the calls of the kernels, and advances its clock by their costs."""

    def __init__(self) -> None:
        self.costs_s = {PLAIN: 0.002, KERNEL: 0.001, PACKING: 0.0}
        self.calls: list[str] = []
        self.interrupted_call = 0
        self._now = 0.0

    def clock(self) -> float:
        return self._now

    def charging(self, name: str, kernel: Callable[..., object]) -> Callable[..., object]:
        def charged(*arguments: object) -> object:
            self.calls.append(name)
            self._now += 1.0 if len(self.calls) == self.interrupted_call else self.costs_s[name]
            return kernel(*arguments)

        return charged


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> Machine:
    machine = Machine()
    monkeypatch.setattr(prepacked, "SAMPLE_VALUES", 2 * VALUES)
    for name in machine.costs_s:
        owner = prepacked if name == PLAIN else torch.ops.quantized
        monkeypatch.setattr(owner, name, machine.charging(name, getattr(owner, name)))
    return machine


def noise(*shape: int) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(1))


def four_matrices(stored: torch.dtype = torch.bfloat16, scale: float = 1.0) -> list[Matrix]:
    weights = (scale * noise(4, WIDTH, WIDTH)).to(stored).float()
    return [Matrix(weight) for weight in weights]


def kernels_of(matrices: list[Matrix], machine: Machine, num_tokens: int = 3) -> list[str]:
    """Checks the product of each matrix, and returns the kernels that computed them."""
    machine.calls.clear()
    inputs = noise(num_tokens, WIDTH)
    for matrix in matrices:
        expected = linear(inputs, matrix.weight_NK)
        assert (matrix(inputs) - expected).abs().max() <= 1e-6 * expected.abs().max()
    return machine.calls


def adapted(model_type: str, targets: tuple[str, ...] = ()) -> PreTrainedModel:
    config = AutoConfig.for_model(
        model_type,
        vocab_size=VOCABULARY,
        hidden_size=WIDTH,
        intermediate_size=48,
        num_hidden_layers=2,
        num_attention_heads=2,
        num_key_value_heads=1,
        head_dim=16,
    )
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model: PreTrainedModel = AutoModelForCausalLM.from_config(config)
        for parameter in model.parameters():
            parameter.data += 0.2 * torch.randn_like(parameter)
    cast(model, torch.bfloat16)
    cast(model, torch.float32)
    add_adapter(model, AdapterSpec(rank=4, targets=targets), seed=0)
    return model.eval()


@pytest.mark.parametrize(
    ("model_type", "targets"),
    [("llama", ()), ("llama", ("lm_head",)), ("qwen2", ()), ("gemma3_text", ())],
)
def test_tokens_stay_those_of_the_rule_through_a_swap(
    machine: Machine, model_type: str, targets: tuple[str, ...]
) -> None:
    learnt = adapted(model_type, targets)
    engine = small_engine(deepcopy(learnt), drafter=SuffixDrafter())
    assert engine.prepack(machine.clock).share == 1
    weights = trained_parameters(learnt)
    for weight in weights.values():
        weight.data = 0.1 * noise(*weight.shape)
    engine.swap(weights, version=1)
    machine.calls.clear()
    wanted = requests(3, num_tokens=6)
    expected = {r.id: [c.token for c in tokens_by_the_rule(learnt, r)] for r in wanted}
    assert tokens_of(generate(engine, wanted)) == expected
    assert KERNEL in machine.calls


def test_a_prepacked_base_cannot_be_replaced(machine: Machine) -> None:
    engine = small_engine(adapted("llama"))
    engine.prepack(machine.clock)
    with pytest.raises(ValueError, match="only the adapter's"):
        engine.swap(dict(engine.model.named_parameters()), version=1)


def test_trained_weights_are_not_prepacked(machine: Machine) -> None:
    outcome = small_engine(small_model()).prepack(machine.clock)
    assert str(outcome) == "no weights are prepacked, since all of them are trained"


@pytest.mark.parametrize("scale", [0.0, 1e-12, 1.0, 1e12])
def test_bf16_weights_are_held_beyond_the_range_of_float16(machine: Machine, scale: float) -> None:
    matrices = four_matrices(scale=scale)
    matrices[0].weight_NK[0, 0] *= 2.0**-40
    assert "2.0 times as fast" in str(prepack(matrices, PLENTY, machine.clock))
    assert kernels_of(matrices, machine) == 4 * [KERNEL]
    assert kernels_of(matrices, machine, TOKENS_MAX + 1) == 4 * [PLAIN]


def test_float32_weights_are_not_rounded(machine: Machine) -> None:
    matrices = four_matrices(torch.float32)
    assert "float16 cannot hold" in str(prepack(matrices, PLENTY, machine.clock))
    assert kernels_of(matrices, machine) == 4 * [PLAIN]


@pytest.mark.parametrize(("kernel_s", "chosen"), [(0.001, KERNEL), (0.002, PLAIN)])
def test_the_timing_decides_whichever_call_is_interrupted(
    machine: Machine, kernel_s: float, chosen: str
) -> None:
    machine.costs_s[KERNEL] = kernel_s
    for call in range(30):
        machine.calls.clear()
        machine.interrupted_call = call
        matrices = four_matrices()
        prepack(matrices, PLENTY, machine.clock)
        assert kernels_of(matrices, machine) == 4 * [chosen]


@pytest.mark.parametrize(("bytes_max", "number"), [(0, 0), (2 * COPY, 0), (4 * COPY, 3)])
def test_prepacking_stays_within_its_memory(machine: Machine, bytes_max: int, number: int) -> None:
    matrices = four_matrices()
    outcome = prepack(matrices, bytes_max, machine.clock)
    assert (outcome.share, outcome.reason) == (number / 4, "too little memory is spare")
    assert kernels_of(matrices, machine).count(KERNEL) == number


def test_prepacking_stops_at_its_deadline(machine: Machine) -> None:
    machine.costs_s[PACKING] = 0.4 * PACKING_S_MAX
    assert prepack(four_matrices(), PLENTY, machine.clock).share == 0.75


def unsupported(*_arguments: object) -> Tensor:
    raise RuntimeError("not supported by QNNPACK")


@pytest.mark.parametrize(
    ("name", "kernel", "reason"),
    [
        (PACKING, unsupported, "QNNPACK"),
        (KERNEL, unsupported, "QNNPACK"),
        (KERNEL, lambda inputs, _weights: inputs.clone(), "wrong product"),
    ],
)
def test_a_broken_kernel_is_named_and_not_used(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, name: str, kernel: object, reason: str
) -> None:
    monkeypatch.setattr(torch.ops.quantized, name, kernel)
    matrices = four_matrices()
    assert reason in str(prepack(matrices, PLENTY, machine.clock))
    assert kernels_of(matrices, machine) == 4 * [PLAIN]
