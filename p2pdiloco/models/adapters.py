"""LoRA by `peft`: the base is frozen, and the adapter is all that is trained, merged and sent.

A and B are averaged apart. From one shared start the error of that is the covariance of the
members' changes, which is of second order at a short H; with A frozen there is none.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

import torch
from transformers import PreTrainedModel
from transformers.pytorch_utils import Conv1D

from p2pdiloco.errors import UserError, one_line
from p2pdiloco.spec import AdapterSpec

if TYPE_CHECKING:
    from peft import PeftModel


def add_adapter(
    model: PreTrainedModel, spec: AdapterSpec, seed: int, head: Sequence[str] = ()
) -> "PeftModel":
    """Adapts `model` in place, with float32 matrices. The result saves or merges the adapter.
    `head` names the top-level modules of a classifier, which are trained whole."""
    from peft import LoraConfig, get_peft_model  # takes a second that other runs need not wait

    _require_targets(model, spec.targets, head)
    targets = list(spec.targets) or (_layers_below(model, head) if head else "all-linear")
    config = LoraConfig(
        task_type=None if head else "CAUSAL_LM",
        r=spec.rank,
        lora_alpha=int(spec.alpha) if spec.alpha.is_integer() else spec.alpha,
        lora_dropout=spec.dropout,
        target_modules=targets,
        modules_to_save=list(head) or None,
        fan_in_fan_out=any(isinstance(module, Conv1D) for module in model.modules()),
    )
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        try:
            adapted = get_peft_model(model, config)
        except ValueError as error:
            raise UserError(
                f"the adapter does not fit the model: {one_line(error)}; name the layers in "
                "adapter.targets"
            ) from error
    for matrix in a_matrices(model).values():
        matrix.requires_grad_(not spec.freeze_a)
    return adapted


def a_matrices(model: PreTrainedModel) -> dict[str, torch.Tensor]:
    """The adapter's random halves, by name."""
    return {name: value for name, value in model.named_parameters() if ".lora_A." in name}


def linear_layers(model: PreTrainedModel) -> dict[str, torch.nn.Module]:
    """The linear layers of the model without its head, by name."""
    return {
        name: module
        for name, module in model.named_modules()
        if isinstance(module, torch.nn.Linear | Conv1D)
        and module is not model.get_output_embeddings()
    }


def _layers_below(model: PreTrainedModel, head: Sequence[str]) -> list[str]:
    return [name for name in linear_layers(model) if name.partition(".")[0] not in head]


def _require_targets(model: PreTrainedModel, targets: tuple[str, ...], head: Sequence[str]) -> None:
    """peft ignores a misspelt target as long as another one matches, and merging an adapter into
    one of two tied tensors changes both."""
    names = _layers_below(model, head)
    if not (head or getattr(model.config, "tie_word_embeddings", False)):
        ends = (model.get_input_embeddings(), model.get_output_embeddings())
        names += [name for name, module in model.named_modules() if module in ends]
    for target in targets:
        if not any(f".{name}".endswith(f".{target}") for name in names):
            known = sorted({name.rpartition(".")[2] for name in names})
            raise UserError(
                f"adapter.targets: {target!r} cannot be adapted in this model; choose from "
                f"{', '.join(known)}"
            )
