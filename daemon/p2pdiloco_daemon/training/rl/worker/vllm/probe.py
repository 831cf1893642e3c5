"""Tests that a vLLM server generates with the policy that it is given.

A vLLM installation may compute the model differently from transformers, skip layers of the adapter,
or ignore our logits processor, as its runner for CPUs without Triton does. Each of these faults
would spoil the node's answers without an error.
"""

from collections.abc import Sequence
from statistics import fmean

import torch
from torch import Tensor
from transformers import PreTrainedModel

from p2pdiloco.models.adapters import without_adapter
from p2pdiloco.rollout.backend import Backend
from p2pdiloco.rollout.model_check import plain_logprobs
from p2pdiloco.rollout.request import Request, Token
from p2pdiloco.rollout.sampling import Sampling
from p2pdiloco_daemon.training.rl.worker.vllm.server import VllmFailed

_RULE = Sampling()
_NUM_TOKENS = 16
"""The length of the prompt, and of the answer."""
_CHANGE = 0.2
"""The size of the probe's adapter relative to the weights that it changes."""
_SAMPLED_ROWS = 64
_ERROR_MAX = 0.5
"""The allowed mean error of a log-probability. With bf16, only one token in several thousand has a
larger one."""


@torch.inference_mode()
def require_same_policy(engine: Backend, length_max: int) -> None:
    """Raises VllmFailed unless the log-probabilities under a random adapter are those of the
    worker's own model, and not of the base. The adapter stays until the next `swap`."""
    engine.swap(_random_adapter(engine.model), engine.version)
    size = min(_NUM_TOKENS, length_max // 2)
    vocabulary: int = engine.model.config.get_text_config().vocab_size
    prompt = tuple(i * 7919 % vocabulary for i in range(1, size + 1))
    engine.submit(Request(id="", trajectory="", prompt=prompt, num_tokens_max=size, sampling=_RULE))
    answer: list[Token] = []
    while engine.has_work:
        answer += (token for progress in engine.step() for token in progress.tokens)
    error = _mean_error(engine.model, prompt, answer)
    if not error <= _ERROR_MAX:
        raise VllmFailed(
            f"vLLM's log-probabilities are wrong, by {error:.1f} on average: it computes this "
            "model otherwise than transformers, or ignores logits processors"
        )
    with without_adapter(engine.model):
        error_of_base = _mean_error(engine.model, prompt, answer)
    if 2 * error > error_of_base:
        raise VllmFailed("vLLM's log-probabilities are wrong: it does not apply the whole adapter")


def _mean_error(model: PreTrainedModel, prompt: Sequence[int], answer: Sequence[Token]) -> float:
    logprobs = plain_logprobs(model, [*prompt, *(token.token for token in answer)])
    pairs = zip(answer, logprobs[-len(answer) :], strict=True)
    return fmean(abs(token.logprob - right) for token, right in pairs)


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
