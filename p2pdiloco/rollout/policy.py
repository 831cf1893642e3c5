"""Validates requests against a model, and replaces its weights."""

from collections.abc import Mapping

import torch
from torch import Tensor
from transformers import PreTrainedModel

from p2pdiloco.models.presets import has_adapter
from p2pdiloco.rollout.packed import num_positions
from p2pdiloco.rollout.request import Request


def require_answerable(model: PreTrainedModel, request: Request) -> None:
    """Raises ValueError for a request that the model can never serve."""
    positions = num_positions(model)
    if request.length_max > positions:
        raise ValueError(
            f"request {request.id!r} may grow to {request.length_max} tokens, but the model"
            f" knows {positions} positions; shorten the prompt or ask for fewer tokens"
        )
    vocabulary: int = model.config.get_text_config().vocab_size
    if not all(0 <= token < vocabulary for token in request.prompt):
        raise ValueError(
            f"the prompt has a token that is not one of the {vocabulary} that the model knows"
        )


@torch.inference_mode()
def overwrite(model: PreTrainedModel, weights: Mapping[str, Tensor]) -> None:
    """Copies the weights into the model. Raises ValueError if they belong to another model."""
    for name, parameter in _replaced(model, weights).items():
        parameter.copy_(weights[name].to(parameter.dtype))


def _replaced(model: PreTrainedModel, weights: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
    parameters = dict(model.named_parameters())
    if has_adapter(model):  # The frozen base is not replaced.
        parameters = {name: value for name, value in parameters.items() if name in weights}
    if weights.keys() != parameters.keys():
        raise ValueError(
            "the new weights are of another model: they lack"
            f" {sorted(parameters.keys() - weights.keys())[:3]} and add"
            f" {sorted(weights.keys() - parameters.keys())[:3]}"
        )
    return parameters
