"""Compares a step of the inner loop with one pass of transformers and peft alone."""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any

import numpy as np
import pytest
import torch
from torch.nn.utils.rnn import pad_sequence

from p2pdiloco.data.records import Example
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.experts import balancing_coefficient
from p2pdiloco.models.memory.fit import Fit
from p2pdiloco.models.presets import parameter_shapes, trained_parameters
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.spec import AdapterSpec, InnerSpec


def chats(prefix_tokens: int, own_tokens: Sequence[int], seed: int = 0) -> list[Example]:
    """Examples with one prefix. The second half of each one's own tokens is its answer."""
    random = np.random.default_rng(seed)
    prefix = random.integers(3, 300, prefix_tokens)
    examples = []
    for index, count in enumerate(own_tokens):
        tokens = np.concatenate([prefix, [3 + index], random.integers(3, 300, count - 1)])
        examples.append(Example(tokens, np.arange(len(tokens)) >= prefix_tokens + count // 2))
    return examples


@dataclass
class SameBatch:
    examples: Sequence[Example]
    cursor: int = 0

    def next_batch(self, batch_size: int) -> Sequence[Example]:
        return self.examples


def adapted(model: Any, **options: Any) -> Any:
    """Adds an adapter that changes the model, as a new one does not, and varies the norms."""
    add_adapter(model, AdapterSpec(**{"rank": 4} | options), 0)
    generator = torch.Generator().manual_seed(0)
    for name, each in model.named_parameters():
        if ".lora_B." in name or name.endswith("norm.weight"):
            each.detach().add_(0.05 * torch.randn(each.shape, generator=generator).to(each))
    return model


def loop_of(model: Any, examples: Sequence[Example], fit: Fit, **options: Any) -> InnerLoop:
    fragments = plan_fragments(parameter_shapes(model), 1, ())
    stream = SameBatch(examples)
    return InnerLoop(model, stream, InnerSpec(), fragments, model.device, fit=fit, **options)


def transformers_loss(model: Any, examples: Sequence[Example]) -> torch.Tensor:
    def padded(rows: Sequence[np.ndarray], padding: int) -> torch.Tensor:
        tensors = [torch.tensor(row) for row in rows]
        return pad_sequence(tensors, batch_first=True, padding_value=padding).to(model.device)

    inputs = padded([each.tokens[:-1] for each in examples], -1)
    labels = padded([np.where(each.is_target, each.tokens, -100)[1:] for each in examples], -100)
    coefficient = balancing_coefficient(model)
    routers = {"output_router_logits": True} if coefficient else {}
    mask = (inputs >= 0).long()
    output = model(input_ids=inputs * mask, attention_mask=mask, use_cache=False, **routers)
    loss = torch.nn.functional.cross_entropy(output.logits.flatten(0, 1).float(), labels.flatten())
    return loss + coefficient * output.aux_loss if coefficient else loss


def require_exact_step(loop: InnerLoop, expected_loss: torch.Tensor) -> list[tuple[int, ...]]:
    """Checks a step's loss and each tensor's gradient, and returns the shapes of its passes."""
    parameters = trained_parameters(loop.model)
    gradients = torch.autograd.grad(expected_loss, list(parameters.values()), allow_unused=True)
    expected = {n: g for n, g in zip(parameters, gradients, strict=True) if g is not None}
    found: dict[str, torch.Tensor] = {}
    for name, each in parameters.items():
        each.register_post_accumulate_grad_hook(lambda p, n=name: found.update({n: p.grad.clone()}))
    shapes: list[tuple[int, ...]] = []

    def note(_model: object, _inputs: object, options: dict[str, Any]) -> None:
        if loop.model.training:  # a probe is not
            shapes.append(tuple(options["input_ids"].shape))

    loop.model.register_forward_pre_hook(note, with_kwargs=True)
    assert loop.step().loss == pytest.approx(expected_loss.item(), rel=1e-5)
    assert found.keys() == expected.keys()
    floor = 1e-3 * max(each.norm().item() for each in expected.values())
    for name, gradient in expected.items():
        error = (found[name] - gradient).norm().item()
        assert error <= 1e-4 * max(floor, gradient.norm().item()), name
    return shapes


def rounding_ratio(loop: InnerLoop, in_float32: Any) -> float:
    """Returns how far the loop's gradient in bf16 is from that of the same model in float32, over
    how far that of transformers is. It is the median of five batches, because rounding can change a
    router's choice in either."""

    def taken_gradient(model: Any) -> torch.Tensor:
        joined = torch.cat([each.grad.flatten() for each in trained_parameters(model).values()])
        model.zero_grad()
        return joined.cpu()

    ratios = []
    for seed in range(5):
        examples = chats(20, [12, 30, 5, 20], seed)
        transformers_loss(in_float32, examples).backward()
        exact = taken_gradient(in_float32)
        with torch.autocast(loop.model.device.type, torch.bfloat16):
            loss = transformers_loss(loop.model, examples)
        loss.backward()
        theirs = taken_gradient(loop.model)
        loop._accumulate([[each] for each in examples])
        ours = taken_gradient(loop.model)
        ratios.append((torch.dist(ours, exact) / torch.dist(theirs, exact)).item())
    return median(ratios)
