"""Tests a backend's tokens as a peer would verify them, before any peer does.

A vLLM installation may compute the model differently from transformers, skip layers of the adapter,
or ignore our logits processor, as its runner for CPUs without Triton does. Each of these faults
would get the node banned.
"""

from collections.abc import Sequence

import torch
from torch import Tensor
from transformers import PreTrainedModel

from p2pdiloco.models.adapters import without_adapter
from p2pdiloco.models.experts import expert_modules
from p2pdiloco.rollout.backend import Backend
from p2pdiloco.rollout.request import Request, Token
from p2pdiloco.rollout.sampling import Sampling, compare, noise_key
from p2pdiloco.tasks.rl import tolerance
from p2pdiloco_daemon.training.rl.worker.vllm.server import VllmFailed

_RULE = Sampling()
_NUM_TOKENS = 16
"""The length of the prompt, and of the answer."""
_CHANGE = 0.2
"""The size of the probe's adapter relative to the weights that it changes."""
_SAMPLED_ROWS = 64


@torch.inference_mode()
def require_verifiable(engine: Backend, length_max: int) -> None:
    """Raises VllmFailed unless the tokens under a random adapter pass tolerant verification, and
    fit it clearly better than they fit the base. The adapter stays until the next `swap`."""
    engine.swap(_random_adapter(engine.model), engine.version)
    size = min(_NUM_TOKENS, length_max // 2)
    vocabulary: int = engine.model.config.get_text_config().vocab_size
    prompt = tuple(i * 7919 % vocabulary for i in range(1, size + 1))
    engine.submit(Request(id="", trajectory="", prompt=prompt, num_tokens_max=size, sampling=_RULE))
    answer: list[Token] = []
    while engine.has_work:
        answer += (token for progress in engine.step() for token in progress.tokens)
    errors = _errors(engine, prompt, answer)
    shortfalls = [tolerance.shortfall(*each, _RULE.temperature) for each in errors]
    factor = tolerance.EXPERTS_FACTOR if expert_modules(engine.model) else 1.0
    if tolerance.first_excess(each / factor for each in shortfalls) is not None:
        raise VllmFailed(
            f"vLLM's tokens fail verification, by up to {max(shortfalls):.1f} logits: it computes "
            "this model otherwise than transformers, or ignores logits processors"
        )
    with without_adapter(engine.model):
        of_base = _errors(engine, prompt, answer)
    if 2 * sum(error for _, error in errors) > sum(error for _, error in of_base):
        raise VllmFailed("vLLM's tokens fail verification: it does not apply the whole adapter")


def _errors(
    engine: Backend, prompt: Sequence[int], answer: Sequence[Token]
) -> list[tuple[float, float]]:
    """Returns each token's gap and log-probability error, according to the worker's own model."""
    tokens = [token.token for token in answer]
    places = range(len(prompt) - 1, len(prompt) - 1 + len(tokens))
    [logits_NV] = engine.logits([*prompt, *tokens], places, len(places))
    found = compare(logits_NV, _RULE, [noise_key(_RULE.seed, "", p + 1) for p in places], tokens)
    return [(gap, abs(t.logprob - right)) for t, (gap, right) in zip(answer, found, strict=True)]


def _random_adapter(model: PreTrainedModel) -> dict[str, Tensor]:
    """Returns random values for the adapter's B matrices, which are zero in a new adapter."""
    [adapter] = model.peft_config
    generator = torch.Generator().manual_seed(0)
    weights = {}
    for name, layer in model.named_modules():
        if hasattr(layer, "base_layer"):
            a = layer.lora_A[adapter].weight.float().cpu()
            b = torch.randn(layer.lora_B[adapter].weight.shape, generator=generator)
            change = layer.scaling[adapter] * (b[:_SAMPLED_ROWS] @ a).norm()
            base = layer.base_layer.weight[:_SAMPLED_ROWS].float().norm().cpu()
            weights[f"{name}.lora_B.{adapter}.weight"] = b * _CHANGE * base / change
    return weights
