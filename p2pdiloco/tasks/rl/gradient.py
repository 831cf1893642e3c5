"""Accumulates the gradient of one step's episodes, in bounded memory.

Episodes of a group share their prompt, and often more. A batch is therefore laid out as a prefix
tree where that saves work: one row in which each token attends to its ancestors. The head, the
largest layer, sees only the positions that predict a generated token, some at a time.

Shapes: B episodes, T tokens of the longest, M nodes of the tree, N distinct positions that predict
a generated token, E width, V vocabulary.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint
from transformers.modeling_layers import GradientCheckpointingLayer

from p2pdiloco.learn.mixed_precision import MixedPrecision
from p2pdiloco.learn.prefix_tree import Nodes, attention_mask, merge, nodes_max
from p2pdiloco.tasks.rl.losses import LossRules, Totals, drift, policy_loss
from p2pdiloco.tasks.rl.packing import Batch

HEAD_POSITIONS = 256
"""Positions per call of the output head. Their logits take 150 MB at the largest vocabularies in
use."""
TREE_NODES_MAX = 2048
"""The largest prefix tree. A tree needs a square mask, so its cost grows quadratically."""
TREE_SHARE_MAX = 0.75
"""A tree is used only if it has at most this share of the batch's tokens. A larger one saves too
little."""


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


@dataclass(frozen=True, slots=True)
class _Inputs:
    """The model's inputs for a batch, laid out as rows or as a prefix tree."""

    inputs: Mapping[str, object]
    place_BT: Tensor
    """For each token of each episode, its flat position among the inputs."""


def generated_logprobs(
    model: torch.nn.Module,
    tokens_BT: Tensor,
    mask_BT: Tensor,
    temperature: float,
    *,
    shares_prefixes: bool = False,
    checkpoints: bool = False,
) -> Tensor:
    """Returns the log-probabilities [B, T] of the generated tokens, and 0 where `mask_BT` is 0.

    They are those of softmax(logits / temperature), as in the engine (rollout/sampling.py), and a
    temperature of 0 counts as 1. `checkpoints` turns on gradient checkpointing. `shares_prefixes`
    allows a tree, and needs a model that passes `learn.shortcuts.objection_to_trees`.
    """
    layout = _layout(model, tokens_BT, mask_BT, shares_prefixes)
    is_generated_BT = mask_BT > 0
    # A token is predicted at the position before it, which in a tree may predict several tokens.
    # `inverse` gives each generated token its row among the N distinct positions.
    predicting = layout.place_BT[:, :-1][is_generated_BT[:, 1:]]
    sources_N, inverse = torch.unique(predicting, return_inverse=True)
    wanted = inverse, tokens_BT[is_generated_BT], temperature
    if len(sources_N) <= HEAD_POSITIONS:
        with _checkpointing(model, checkpoints):
            logits_NV = _logits(model, layout.inputs, lambda h: h.flatten(0, 1)[sources_N])
        logprobs = _chosen(logits_NV, *wanted)
    else:
        with _checkpointing(model, checkpoints):
            hidden_NE = _hidden(model, layout.inputs)[sources_N]
        logprobs = _in_chunks(model, hidden_NE, *wanted)
    return torch.zeros_like(mask_BT).masked_scatter(is_generated_BT, logprobs)


def _layout(model: Any, tokens_BT: Tensor, mask_BT: Tensor, shares_prefixes: bool) -> _Inputs:
    if shares_prefixes and len(tokens_BT) > 1:
        indices_T = torch.arange(tokens_BT.shape[1], device=mask_BT.device)
        last_generated_B = (mask_BT * indices_T).amax(dim=1).long().tolist()
        # The last generated token predicts nothing, so its index is the length to keep.
        rows = zip(tokens_BT.cpu().numpy(), last_generated_B, strict=True)
        tree = merge([row[:length] for row, length in rows])
        size_max = min(TREE_NODES_MAX, nodes_max(model), TREE_SHARE_MAX * tokens_BT.numel())
        if len(tree.tokens) <= size_max:
            return _as_inputs(model, tree, tokens_BT)
    places = torch.arange(tokens_BT.numel(), device=tokens_BT.device)
    return _Inputs({"input_ids": tokens_BT}, places.view_as(tokens_BT))


def _as_inputs(model: Any, tree: Nodes, tokens_BT: Tensor) -> _Inputs:
    place_BT = np.zeros(tokens_BT.shape, np.int64)
    for place_T, path in zip(place_BT, tree.paths, strict=True):
        place_T[: len(path)] = path
    nodes = torch.from_numpy(np.stack([tree.tokens, tree.positions, tree.ends]))
    tokens_1M, positions_1M, ends_1M = nodes.to(tokens_BT.device)[:, None]
    inputs: dict[str, object] = {
        "input_ids": tokens_1M,
        "position_ids": positions_1M,
        "attention_mask": attention_mask(model, ends_1M, positions_1M),
    }
    if getattr(model.config.get_text_config(), "output_router_logits", False):
        # The experts' balancing loss would fail on a tree's mask, and RL does not use that loss.
        inputs["output_router_logits"] = False
    return _Inputs(inputs, torch.from_numpy(place_BT).to(tokens_BT.device))


def _logits(
    model: Any, inputs: Mapping[str, object], head_input: Callable[[Tensor], Tensor]
) -> Tensor:
    """Returns the logits [N, V] of `head_input(hidden states)`.

    A hook replaces the input of the output head, so that any later scaling or soft cap still
    applies.
    """
    head = model.get_output_embeddings()
    with head.register_forward_pre_hook(lambda _head, given: head_input(given[0])[None]):
        logits: Tensor = model(**inputs, use_cache=False).logits[0]
    return logits


def _hidden(model: torch.nn.Module, inputs: Mapping[str, object]) -> Tensor:
    """Returns the head's input for all flat positions."""
    seen: list[Tensor] = []

    def keep(hidden: Tensor) -> Tensor:
        seen.append(hidden.flatten(0, 1))
        return seen[0][:1]  # The logits are not needed, so the head gets only one position.

    _logits(model, inputs, keep)
    return seen[0]


def _chosen(logits_NV: Tensor, rows: Tensor, tokens: Tensor, temperature: float) -> Tensor:
    """Returns the log-probability of each token, by the row of the logits that `rows` gives it."""
    scaled_NV = logits_NV.float() / (temperature or 1.0)
    return scaled_NV[rows, tokens] - scaled_NV.logsumexp(dim=1)[rows]


def _in_chunks(
    model: torch.nn.Module, hidden_NE: Tensor, rows: Tensor, tokens: Tensor, temperature: float
) -> Tensor:
    """Computes the log-probabilities in chunks, whose logits the backward pass computes again.

    Each chunk runs the model on one dummy token, and replaces the head's input.
    """
    stand_in = {"input_ids": tokens.new_zeros(1, 1)}

    def of_chunk(chunk_NE: Tensor, its_rows: Tensor, its_tokens: Tensor) -> Tensor:
        logits_NV = _logits(model, stand_in, lambda _hidden: chunk_NE)
        return _chosen(logits_NV, its_rows, its_tokens, temperature)

    logprobs = hidden_NE.new_zeros(len(rows), dtype=torch.float32)
    for index, chunk_NE in enumerate(torch.split(hidden_NE, HEAD_POSITIONS)):
        inside = rows // HEAD_POSITIONS == index
        arguments = chunk_NE, rows[inside] % HEAD_POSITIONS, tokens[inside]
        logprobs[inside] = checkpoint(of_chunk, *arguments, use_reentrant=False)
    return logprobs


@contextmanager
def _checkpointing(model: torch.nn.Module, is_wanted: bool) -> Iterator[None]:
    """Turns gradient checkpointing on without training mode, which would also switch on dropout."""
    with ExitStack() as undo:
        for layer in model.modules() if is_wanted else ():
            if isinstance(layer, GradientCheckpointingLayer):
                layer.forward = partial(checkpoint, layer.forward, use_reentrant=False)
                undo.callback(delattr, layer, "forward")
        yield
