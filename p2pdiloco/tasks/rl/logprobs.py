"""The policy's log-probabilities of its generated tokens, in bounded memory.

Episodes of a group share their prompt, and often more. A batch is therefore laid out as a prefix
tree where that saves work: one row in which each token attends to its ancestors. The head, the
largest layer, sees only the positions that predict a generated token, some at a time.

Shapes: B episodes, T tokens of the longest, M nodes of the tree, N positions, E width.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint
from transformers.modeling_layers import GradientCheckpointingLayer

HEAD_POSITIONS = 256
"""Logits of so many positions take 150 MB at the largest vocabularies in use."""
TREE_NODES_MAX = 2048
"""A tree needs a square mask, and attention to all of it."""
TREE_SHARE_MAX = 0.75
"""A tree with more of the rows' tokens saves too little for that."""
_ROUNDINGS = 8
"""The relative difference between a tree and its rows, in epsilons of 16 bits."""


@dataclass(frozen=True, slots=True)
class _Inputs:
    inputs: dict[str, Tensor]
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
    """[B, T] in the engine's convention (rollout/sampling.py), and 0 where `mask_BT` is.

    `shares_prefixes` needs a model for which `takes_trees` holds.
    """
    layout = _layout(model, tokens_BT, mask_BT, shares_prefixes)
    is_generated_BT = mask_BT > 0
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


@torch.no_grad()
def takes_trees(model: torch.nn.Module, dtype: torch.dtype = torch.float32) -> bool:
    """Whether the model gives a tree what it gives its rows. One that derives positions from the
    order of its inputs, or has recurrent layers, does not. `dtype` is that of its products."""
    device = next(model.parameters()).device
    tokens_BT = torch.tensor([[1, 2, 3, 4, 5, 6], [1, 2, 3, 4, 7, 8]], device=device)
    logprobs = partial(generated_logprobs, model, tokens_BT, (tokens_BT > 4).float(), 1.0)
    rounding = max(1e-5, _ROUNDINGS * torch.finfo(dtype).eps)
    try:
        return torch.allclose(logprobs(shares_prefixes=True), logprobs(), rounding, atol=1e-4)
    except (RuntimeError, ValueError, TypeError, IndexError):
        return False


def _layout(
    model: torch.nn.Module, tokens_BT: Tensor, mask_BT: Tensor, shares_prefixes: bool
) -> _Inputs:
    width = tokens_BT.shape[1]
    if shares_prefixes and len(tokens_BT) > 1 and width <= min(TREE_NODES_MAX, _window(model)):
        last_generated_B = (mask_BT * torch.arange(width, device=mask_BT.device)).amax(dim=1)
        tree = _tree(tokens_BT, last_generated_B.long().tolist())
        if tree is not None:
            return tree
    places = torch.arange(tokens_BT.numel(), device=tokens_BT.device)
    return _Inputs({"input_ids": tokens_BT}, places.view_as(tokens_BT))


def _window(model: Any) -> int:
    """Returns the model's window, beyond which a tree must not reach: its mask replaces the
    model's."""
    config = model.config.get_text_config()
    names = ("sliding_window", "attention_chunk_size", "window_size")
    return min(getattr(config, name, None) or TREE_NODES_MAX for name in names)


def _tree(tokens_BT: Tensor, lengths: list[int]) -> _Inputs | None:
    """Merges the rows' first `lengths` tokens; None if that does not pay."""
    nodes: dict[tuple[int, int], int] = {}
    paths: list[list[int]] = []
    for row, length in zip(tokens_BT.tolist(), lengths, strict=True):
        path: list[int] = []
        paths.append(path)
        for token in row[:length]:
            path.append(nodes.setdefault((path[-1] if path else -1, token), len(nodes)))
    if len(nodes) > min(TREE_NODES_MAX, TREE_SHARE_MAX * tokens_BT.numel()):
        return None
    sees_MM = torch.eye(len(nodes), dtype=torch.bool)
    for (parent, _token), node in nodes.items():
        if parent >= 0:
            sees_MM[node] |= sees_MM[parent]
    place_BT = torch.zeros(tokens_BT.shape, dtype=torch.int64)
    for place_T, path in zip(place_BT, paths, strict=True):
        place_T[: len(path)] = torch.tensor(path)
    inputs = {
        "input_ids": torch.tensor([[token for _parent, token in nodes]]),
        "position_ids": sees_MM.sum(dim=1)[None] - 1,
        "attention_mask": torch.where(sees_MM, 0.0, torch.finfo(torch.float32).min)[None, None],
    }
    device = tokens_BT.device
    return _Inputs({name: each.to(device) for name, each in inputs.items()}, place_BT.to(device))


def _logits(
    model: Any, inputs: dict[str, Tensor], head_input: Callable[[Tensor], Tensor]
) -> Tensor:
    """Logits [N, V] of `head_input(hidden states)`. A hook swaps them in, which keeps whatever the
    architecture does to its logits afterwards (scale, soft cap)."""
    head = model.get_output_embeddings()
    with head.register_forward_pre_hook(lambda _head, given: head_input(given[0])[None]):
        logits: Tensor = model(**inputs, use_cache=False).logits[0]
    return logits


def _hidden(model: torch.nn.Module, inputs: dict[str, Tensor]) -> Tensor:
    """Returns the head's input for all flat positions."""
    seen: list[Tensor] = []

    def keep(hidden: Tensor) -> Tensor:
        seen.append(hidden.flatten(0, 1))
        return seen[0][:1]

    _logits(model, inputs, keep)
    return seen[0]


def _chosen(logits_NV: Tensor, rows: Tensor, tokens: Tensor, temperature: float) -> Tensor:
    scaled_NV = logits_NV.float() / (temperature or 1.0)
    return scaled_NV[rows, tokens] - scaled_NV.logsumexp(dim=1)[rows]


def _in_chunks(
    model: torch.nn.Module, hidden_NE: Tensor, rows: Tensor, tokens: Tensor, temperature: float
) -> Tensor:
    """Computes the log-probabilities in chunks, whose logits the backward pass computes again. One
    token stands in for the inputs."""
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
