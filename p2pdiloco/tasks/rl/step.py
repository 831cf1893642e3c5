"""Accumulates the gradient of one step's episodes."""

from collections.abc import Iterable
from dataclasses import dataclass

import torch

from p2pdiloco.learn.mixed_precision import MixedPrecision
from p2pdiloco.tasks.rl.logprobs import generated_logprobs
from p2pdiloco.tasks.rl.losses import LossRules, Totals, drift, policy_loss
from p2pdiloco.tasks.rl.packing import Batch


@dataclass(frozen=True, slots=True)
class Gradient:
    """Statistics of the accumulated gradient."""

    loss: float
    num_tokens: int
    """The generated tokens that were trained on."""
    drift: float
    """The distance of the policy from the one that generated them (losses.py)."""
    num_episodes: int


def accumulate(
    model: torch.nn.Module,
    parts: Iterable[Batch],
    totals: Totals,
    rules: LossRules,
    temperature: float,
    reference: torch.nn.Module | None = None,
    *,
    shares_prefixes: bool = False,
    checkpoints: bool = False,
    precision: MixedPrecision | None = None,
) -> Gradient:
    """Adds the gradient of the loss of all `parts` to the parameters' `grad`.

    `temperature` is the one at which the tokens were sampled. With a `reference` policy, the loss
    includes the KL penalty.
    """
    device = next(model.parameters()).device
    precision = precision or MixedPrecision("float32", device)
    loss = 0.0
    off_policy = 0.0
    num_tokens = 0
    for part in parts:
        tokens_BT = part.tokens_BT.to(device)
        behaviour_BT = part.behaviour_BT.to(device)
        mask_BT = part.mask_BT.to(device)
        arguments = tokens_BT, mask_BT, temperature
        with precision.autocast():
            logprobs_BT = generated_logprobs(
                model, *arguments, shares_prefixes=shares_prefixes, checkpoints=checkpoints
            )
        reference_BT = None
        if reference is not None:
            with torch.no_grad(), precision.autocast():
                reference_BT = generated_logprobs(
                    reference, *arguments, shares_prefixes=shares_prefixes
                )
        share = policy_loss(
            logprobs_BT,
            behaviour_BT,
            part.advantages_B.to(device),
            mask_BT,
            totals,
            rules,
            reference_BT,
        )
        precision.backward(share)
        part_tokens = int(part.mask_BT.sum().item())
        loss += share.item()
        off_policy += drift(logprobs_BT, behaviour_BT, mask_BT) * part_tokens
        num_tokens += part_tokens
    return Gradient(loss, num_tokens, off_policy / max(1, num_tokens), totals.num_trajectories)
