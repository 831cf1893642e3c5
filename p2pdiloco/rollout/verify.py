"""Makes sampled tokens independent of batching, caching and drafts.

The rule in sampling.py is defined on the canonical logits z, which a plain float64 pass over the
sequence alone would give. The engine computes float32 logits, in whatever batch it has. As long as
they are within `margin` of z, a token that `decide` calls certain is also the token of z. For an
uncertain token, the `TieBreaker` computes z. The tokens are thus the same on any machine, and with
any batch, drafts, chunks or reused prefixes.

A draft token is kept if the rule picks it at its position. The first wrong draft token is replaced
by the rule's choice. Speculation therefore saves passes, but cannot change a token.

An error that all logits share changes nothing, so it is not counted. The token after a sequence's
first is always left to the tie-breaker, because trained models have huge activations there, and
errors several times as large as anywhere else.

The guarantee has three limits. First, the margin is measured, not proven. It is `SAFETY` times the
largest error seen, and each verdict of the tie-breaker measures it again. `num_exceeded` counts the
errors beyond the margin, after which an earlier token may have been decided wrongly.

Second, two machines agree on z only up to about 1e-6, because transformers normalizes in float32.
Their verdicts may differ at about that rate per token.

Third, in a mixture of experts, a router near a tie moves logits by more than any margin
(routing.py). From there on, tokens may depend on the batch. Such errors do not widen the margin.

The suffix of a tensor's name gives its shape: V is the vocabulary, and N or T the positions.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor, nn
from transformers import PreTrainedModel
from transformers.modeling_layers import GradientCheckpointingLayer

from p2pdiloco.models.experts import expert_modules
from p2pdiloco.rollout.packed import num_positions
from p2pdiloco.rollout.request import Running
from p2pdiloco.rollout.routing import RouterTies
from p2pdiloco.rollout.sampling import Choice, Sampling, decide, noise_key

SAFETY = 8.0
"""The margin, as a multiple of the largest error seen.

The probe compares thousands of logits, but the largest error of a whole run may be several times
larger.
"""
_PROBE_TOKENS = 64


@dataclass(frozen=True, slots=True)
class Position:
    """A position in a sequence at which a token must be sampled."""

    sampling: Sampling
    key: int
    """The position's `noise_key`."""
    prefix: Callable[[], Sequence[int]]
    """Returns all tokens before the position."""

    @classmethod
    def after(cls, running: Running, draft: Sequence[int] = ()) -> Position:
        request = running.request
        key = noise_key(request.sampling.seed, request.trajectory, len(running.tokens) + len(draft))
        return cls(request.sampling, key, lambda: [*running.tokens, *draft])


class TieBreaker:
    """Decides float32 near ties in float64, and keeps the error margin up to date."""

    def __init__(
        self,
        model: PreTrainedModel,
        rounded_logits: Callable[[Sequence[int]], Tensor] | None = None,
    ) -> None:
        """Measures the initial margin.

        `rounded_logits` returns one sequence's logits as the engine computes them, which may differ
        from a plain pass. Its result is [T, V], or covers only the last positions.
        """
        self._model = model
        self._rounded_logits = rounded_logits or partial(plain_logits, model)
        self._has_experts = bool(expert_modules(model))
        self.margin = 0.0
        """The assumed bound on the error of a float32 logit."""
        self.num_verdicts = 0
        self.num_exceeded = 0
        self.probe()

    def probe(self) -> None:
        """Widens the margin to what the present weights need. Call it when weights have changed."""
        vocabulary: int = self._model.config.get_text_config().vocab_size
        num_tokens = min(_PROBE_TOKENS, num_positions(self._model) - 1)
        # Any tokens will do. Multiples of a prime spread them over the vocabulary.
        tokens = [i * 7919 % vocabulary for i in range(num_tokens)]
        rounded_NV = self._rounded_logits(tokens)
        with RouterTies(num_tokens) as ties:
            exact_NV = canonical_logits(self._model, tokens, num_last=len(rounded_NV))
        # Only the rows before the first near tie of a router are compared, but at least one. If the
        # rows begin at the first token, its row is left out too, unless it is the only one.
        num_untied = max(1, len(rounded_NV) - num_tokens + ties.first)
        first = int(len(rounded_NV) == num_tokens and num_untied > 1)
        self._learn(_error(exact_NV[first:num_untied], rounded_NV[first:num_untied]))

    def verdict(self, position: Position, rounded_V: Tensor) -> Choice:
        """Returns the choice of the canonical logits. `rounded_V` are the engine's logits."""
        prefix = position.prefix()
        exact_V = canonical_logits(self._model, prefix, num_last=1)[0]
        error = _error(exact_V, rounded_V) if len(prefix) > 1 else 0.0
        self.num_verdicts += 1
        self.num_exceeded += error > self.margin
        # In a mixture of experts, a larger error may come from a router's near tie.
        if error <= self.margin or not self._has_experts:
            self._learn(error)
        return decide(exact_V[None], [position.sampling], [position.key], margin=0.0)[0]

    def _learn(self, error: float) -> None:
        self.margin = max(self.margin, SAFETY * error)


class NoTieBreaker(TieBreaker):
    """Takes logits as they were computed, where tokens need not be reproduced exactly."""

    def probe(self) -> None:
        """Leaves the margin at 0."""

    def verdict(self, position: Position, rounded_V: Tensor) -> Choice:
        return decide(rounded_V[None], [position.sampling], [position.key], margin=0.0)[0]


def settle(
    draft: Sequence[int],
    choices: Sequence[Choice],
    verdict: Callable[[int], Choice],
) -> list[Choice]:
    """Returns the tokens to commit: the draft tokens that the rule confirms, and the next token.

    `choices` has one more entry than the draft, and `choices[i]` is valid if all of `draft[:i]` is
    accepted. `verdict(i)` returns the tie-breaker's choice at that position.
    """
    settled: list[Choice] = []
    for index, choice in enumerate(choices):
        settled.append(choice if choice.certain else verdict(index))
        if index == len(draft) or settled[-1].token != draft[index]:
            break
    return settled


def canonical_logits(model: PreTrainedModel, tokens: Sequence[int], num_last: int = 0) -> Tensor:
    """Returns the float64 logits [T, V] of one sequence, or only those of its `num_last` tokens.

    To save memory, only one layer at a time has float64 weights.
    """
    with _in_float64(model):
        logits: Tensor = model(**_inputs(model, tokens, num_last)).logits[0]
    # With a `num_last` of 0, the slice keeps all rows.
    return logits[-num_last:]


def canonical_logits_at(
    model: PreTrainedModel, tokens: Sequence[int], places: Sequence[int]
) -> Tensor:
    """Returns the float64 logits [N, V] after the tokens at `places`, from one pass."""
    with _in_float64(model):
        return next(logits_in_chunks(model, tokens, places, len(places)))


def logits_in_chunks(
    model: PreTrainedModel, tokens: Sequence[int], places: Sequence[int], chunk_size: int
) -> Iterator[Tensor]:
    """Yields the plain logits after the tokens at `places`, in chunks [chunk_size, V].

    A hook replaces the input of the output head, so that any later scaling of the logits still
    applies. Only the first chunk needs the real pass. The others run a dummy pass over one token.
    """
    chunks: list[Tensor] = []

    def next_chunk(_head: nn.Module, given: tuple[Tensor, ...]) -> Tensor:
        if not chunks:
            chunks.extend(torch.split(given[0][:, list(places)], chunk_size, dim=1))
        return chunks.pop(0)

    for first in range(0, len(places), chunk_size):
        with model.get_output_embeddings().register_forward_pre_hook(next_chunk):
            logits_NV = plain_logits(model, tokens[:1] if first else tokens)
        yield logits_NV


def plain_logits(model: PreTrainedModel, tokens: Sequence[int]) -> Tensor:
    """Returns the logits [T, V] of one sequence, in the precision of the weights."""
    logits: Tensor = model(**_inputs(model, tokens)).logits[0]
    return logits


def _error(exact: Tensor, rounded: Tensor) -> float:
    """Returns the largest error of a logit, after the best shift of each row."""
    lowest, highest = (exact - rounded).aminmax(dim=-1)
    return (highest - lowest).max().item() / 2


@contextmanager
def _in_float64(model: PreTrainedModel) -> Iterator[None]:
    """Gives each layer float64 weights while it runs, and the rest of the model throughout."""
    layers = [each for each in model.modules() if isinstance(each, GradientCheckpointingLayer)]
    in_layers = {parameter for layer in layers for parameter in layer.parameters()}
    with ExitStack() as undo, ExitStack() as undo_layer, torch.no_grad():
        if expert_modules(model):  # The grouped matrix product does not support float64.
            undo.callback(model.set_experts_implementation, model.config._experts_implementation)
            model.set_experts_implementation("eager")
        _widen([p for p in model.parameters() if p not in in_layers], undo)
        for layer in layers:
            widen = partial(_widen, list(layer.parameters()), undo_layer)
            undo.enter_context(layer.register_forward_pre_hook(widen))
            undo.enter_context(layer.register_forward_hook(lambda *_: undo_layer.close()))
        yield


def _widen(parameters: Sequence[nn.Parameter], undo: ExitStack, *_hook_arguments: object) -> None:
    """Converts the parameters to float64 until `undo` is closed. It also serves as a hook."""
    for parameter in parameters:
        undo.callback(setattr, parameter, "data", parameter.data)
        parameter.data = parameter.data.double()


def _inputs(model: PreTrainedModel, tokens: Sequence[int], num_last: int = 0) -> dict[str, object]:
    """Returns model inputs that ask for the logits of the `num_last` tokens, or of all for 0.

    The positions are listed explicitly. Given only their number, Gemma 4 would slice its masks,
    which are not tensors here.
    """
    device = next(model.parameters()).device
    return {
        "input_ids": torch.tensor([list(tokens)], device=device),
        "use_cache": False,
        "logits_to_keep": torch.arange(len(tokens), device=device)[-num_last:],
    }
