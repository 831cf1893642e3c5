"""Prepares a model for the engine, and refuses it unless the engine computes it correctly.

An architecture can mix tokens in ways that the packed pass does not see. The check therefore
prefills and decodes a few sequences together, and compares their logits with those of the
unmodified model.

The engine's passes are `packed.forward`, and for some architectures the faster `fused_llama.py`.
A *plain pass* is the model's own, over one whole sequence and without a cache.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from transformers import PreTrainedModel

from p2pdiloco.errors import UnsupportedModelError, UserError, one_line
from p2pdiloco.models.hardware.accelerators import is_out_of_memory
from p2pdiloco.rollout.cache import Rows
from p2pdiloco.rollout.fused_llama import Pass, fused_pass
from p2pdiloco.rollout.packed import (
    ATTENTION,
    Segment,
    forward,
    in_pass_order,
    num_positions,
    prepare,
)

TOLERANCE = 1e-3
"""The allowed error, relative to the largest logit. Float32 rounding stays below 1e-4, and losing
part of the context causes far more."""
_ROUNDINGS = 16
"""The allowed relative error with 16-bit weights, in machine epsilons."""
_ENDS = ((33, 34, 37, 38), (2, 3, 4, 5))
"""The lengths of the two test sequences after each of four passes. These compute the prompts, one
token each, a draft of the first sequence beside one token of the second, and one token each."""
_LAYER_TYPES = frozenset({"full_attention", "sliding_attention"})
_MODEL_ERRORS = (AssertionError, AttributeError, LookupError, RuntimeError, TypeError, ValueError)

ROUTER_TIE = 1e-5
"""Router scores this close, relative to a token's largest, count as tied. That is about 100 float32
roundings."""


@torch.no_grad()
def prepare_and_check(model: PreTrainedModel) -> Pass:
    """Prepares the model in place. Returns the fused pass if it is right, or the ordinary one.

    Raises UserError unless the engine's logits match those of the unmodified model.
    """
    if cause := _unsupported_feature(model):
        raise _refusal(model, cause)
    with refusing_errors(model):
        sequences = trial_sequences(model)
        expected = unmodified_logits(model, sequences)
        prepare(model)

    def checked(model_pass: Pass) -> Pass:
        for wanted_TV, got_TV in zip(expected, _decoded(model, model_pass, sequences), strict=True):
            require_same(model, wanted_TV, got_TV[: len(wanted_TV)])
        return model_pass

    with suppress(UnsupportedModelError), refusing_errors(model):
        if fused := fused_pass(model):
            return checked(fused)
    with refusing_errors(model):
        return checked(partial(forward, model))


@contextmanager
def refusing_errors(model: PreTrainedModel) -> Iterator[None]:
    """Turns the errors of a test pass into a refusal of the model, unless memory has run out."""
    try:
        yield
    except UserError:
        raise
    except _MODEL_ERRORS as error:
        if is_out_of_memory(error):
            raise
        cause = f"a test pass fails ({type(error).__name__}: {one_line(error)})"
        raise _refusal(model, cause) from error


def trial_sequences(model: PreTrainedModel) -> list[list[int]]:
    """Returns a longer and a shorter sequence of arbitrary tokens."""
    vocabulary: int = model.config.get_text_config().vocab_size
    return [
        [(1 + row + i * 7919) % vocabulary for i in range(min(ends[-1], num_positions(model)))]
        for row, ends in enumerate(_ENDS)
    ]


def plain_logits(model: PreTrainedModel, tokens: Sequence[int]) -> Tensor:
    """Returns the logits [T, V] of a plain pass over one sequence."""
    device = next(model.parameters()).device
    # Given only the number of positions, Gemma 4 would slice its masks, which are not tensors here.
    positions_T = torch.arange(len(tokens), device=device)
    tokens_1T = torch.tensor([list(tokens)], device=device)
    logits: Tensor = model(input_ids=tokens_1T, use_cache=False, logits_to_keep=positions_T).logits
    return logits[0]


@torch.no_grad()
def plain_logprobs(
    model: PreTrainedModel, tokens: Sequence[int], temperature: float = 1.0
) -> list[float]:
    """Returns the log-probability of each token but the first, from a plain pass."""
    logprobs_TV = (plain_logits(model, tokens[:-1]).float() / temperature).log_softmax(dim=1)
    return logprobs_TV[range(len(tokens) - 1), list(tokens[1:])].tolist()


def unmodified_logits(model: PreTrainedModel, sequences: Sequence[Sequence[int]]) -> list[Tensor]:
    """Returns the logits [T, V] of each sequence, up to its first near tie between experts."""
    if model.config._attn_implementation == ATTENTION:
        model.set_attn_implementation("eager")
    model.eval()
    logits = []
    for tokens in sequences:
        with RouterTies(len(tokens)) as ties:
            logits.append(plain_logits(model, tokens)[: ties.first])
    return logits


def require_same(model: PreTrainedModel, wanted_TV: Tensor, got_TV: Tensor) -> None:
    """Refuses the model if these logits differ by more than rounding explains."""
    if not len(wanted_TV):
        return
    # In 16 bits, rounding can decide whether an early token becomes an attention sink. The position
    # with the largest error is therefore ignored.
    may_have_outlier = model.dtype.itemsize == 2 and len(wanted_TV) > 1 and got_TV.isfinite().all()
    num_outliers = 1 if may_have_outlier else 0
    difference = (wanted_TV - got_TV).abs().amax(dim=1).topk(1 + num_outliers).values[-1]
    allowed = _rounding_of(wanted_TV, model.dtype)
    if not difference <= allowed:
        raise _refusal(
            model,
            f"its logits in decoding differ from those of a plain pass by {difference:.2g}, where"
            f" rounding explains {allowed:.2g}",
        )


class RouterTies(TorchFunctionMode):
    """Records where a mixture of experts nearly chose other experts, in a pass over one sequence.

    At a near tie, rounding decides which experts run. That moves the token's logits much further
    than rounding does, and those of later tokens a little, so a comparison of logits ends there.
    """

    def __init__(self, num_tokens: int) -> None:
        super().__init__()
        self._num_tokens = num_tokens
        self.places: set[int] = set()

    @property
    def first(self) -> int:
        """The position of the first near tie, or the sequence's length if there is none.

        The tokens before that position are not affected by any tie.
        """
        return min(self.places, default=self._num_tokens)

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: object,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        # A router is recognized as a top-k selection from a matrix with one row for each token.
        # The indexer of sparse attention, which chooses the tokens to attend to, is one too.
        shapes = ((self._num_tokens,), (1, self._num_tokens))
        if func in (torch.topk, Tensor.topk) and args[0].shape[:-1] in shapes:
            self._note(args[0].flatten(0, -2), result[0].shape[-1])
        return result

    def _note(self, scores_TE: Tensor, num_chosen: int) -> None:
        if num_chosen < scores_TE.shape[1]:
            best_TK = scores_TE.topk(num_chosen + 1).values
            is_tied_T = best_TK[:, -2] - best_TK[:, -1] <= ROUTER_TIE * best_TK.abs().amax(dim=1)
            is_tied_T &= best_TK[:, -1].isfinite()  # A masked score competes with none.
            self.places.update(is_tied_T.nonzero()[:, 0].tolist())


def _rounding_of(logits_TV: Tensor, dtype: torch.dtype) -> float:
    """Returns the largest deviation from these logits that rounding can explain."""
    return max(TOLERANCE, _ROUNDINGS * torch.finfo(dtype).eps) * logits_TV.abs().max().item()


def _unsupported_feature(model: PreTrainedModel) -> str | None:
    """Names a feature that the engine lacks, and that the short test sequences might not reveal."""
    config = model.config.get_text_config()
    unsupported = sorted(set(getattr(config, "layer_types", None) or ()) - _LAYER_TYPES)
    if unsupported:
        return f"it has layers of the type {', '.join(unsupported)}"
    if getattr(config, "attention_chunk_size", None):
        return "it attends in chunks"
    if any(name.endswith(".sinks") for name, _parameter in model.named_parameters()):
        return "it has attention sinks"
    return None


def _decoded(
    model: PreTrainedModel, model_pass: Pass, sequences: Sequence[Sequence[int]]
) -> list[Tensor]:
    """Returns the logits [T, V] of each sequence, computed together in the passes of `_ENDS`."""
    rows = Rows(model)
    rows.resize(len(sequences), max(map(len, sequences)))
    logits: list[list[Tensor]] = [[] for _ in sequences]
    for ends in zip(*_ENDS, strict=True):
        unordered = []
        for row, end in enumerate(ends):
            start = len(logits[row])
            new_tokens = sequences[row][start:end]
            if new_tokens:
                unordered.append(Segment(row, start, new_tokens))
        segments = in_pass_order(unordered)
        owners = [segment.row for segment in segments for _ in segment.tokens]
        logits_TV = model_pass(segments, rows, range(len(owners))) if owners else ()
        for row, logits_V in zip(owners, logits_TV, strict=True):
            logits[row].append(logits_V)
    # The tolerance of 16-bit logits could hide a layer that bypasses the cache.
    if not all(keys.any() for keys, _values in rows.layers):
        raise _refusal(model, "its layers do not all attend to the engine's cache")
    return [torch.stack(of_row) for of_row in logits]


def _refusal(model: PreTrainedModel, cause: str) -> UnsupportedModelError:
    return UnsupportedModelError(
        f"the rollout engine cannot generate with this {type(model).__name__}: {cause}; choose "
        "another architecture, such as Llama, Qwen3, Mistral or Gemma 3",
        cause,
    )
