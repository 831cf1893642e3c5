"""The interface of a generation engine, and the parts that all engines share.

It is implemented by the built-in `engine.Engine`, by `fallback.FallbackEngine`, and by the daemon's
client of vLLM.

An engine generates for many requests at once, each in a *row* of its batch. The *policy* is the
model's current weights. A *draft* is a guess at a request's next tokens, which speculative decoding
verifies in one pass.

When memory runs out, `with_room` has the engine halve its `Allowance`, and tries again.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

import torch
from torch import Tensor
from transformers import PreTrainedModel

from p2pdiloco.errors import UserError
from p2pdiloco.models.hardware.accelerators import is_out_of_memory
from p2pdiloco.models.presets import has_adapter
from p2pdiloco.rollout.costs import Pace
from p2pdiloco.rollout.packed import num_positions
from p2pdiloco.rollout.request import Progress, Request

_HALVINGS_MAX = 6
"""How often the limits may be halved. Six halvings leave 1 of 96 rows, and 4 of 256 prompt tokens
per step."""


class Backend(Protocol):
    """An engine that generates with one policy. Calls must not overlap.

    Tokens follow from the sampling rule (sampling.py). Each backend applies it to its own logits,
    so backends agree except where rounding decides a near tie.
    """

    @property
    def model(self) -> PreTrainedModel:
        """The policy; only `swap` changes its weights."""

    @property
    def dtype(self) -> torch.dtype:
        """The floating-point type in which the backend computes."""

    @property
    def version(self) -> int:
        """The policy version."""

    @property
    def has_work(self) -> bool:
        """Whether `step` has anything to compute or report."""

    @property
    def num_running(self) -> int: ...

    @property
    def num_waiting(self) -> int: ...

    @property
    def cache_tokens(self) -> int:
        """The capacity of the KV cache."""

    @property
    def length_max(self) -> int:
        """The most tokens that a request's prompt and answer may have together."""

    @property
    def takes_constraints(self) -> bool:
        """Whether a request may have a `constraint`."""

    @property
    def cache_share(self) -> float:
        """The fraction of the KV cache in use."""

    @property
    def prefix_tokens(self) -> int:
        """The capacity for prefixes, including those of running sequences; at least 1."""

    @property
    def num_drafted(self) -> int:
        """The number of draft tokens tried so far. It stays 0 in a backend that does not draft."""

    @property
    def num_held(self) -> int:
        """The number of draft tokens accepted so far."""

    @property
    def busy_s(self) -> float:
        """Time spent in steps and calibration, by the backend's clock."""

    @property
    def pace(self) -> Pace: ...

    def num_rows_of(self, length_max: int) -> int:
        """Returns how many sequences of this length can run at once."""

    def submit(self, request: Request) -> None:
        """Queues a request.

        Raises `QueueFull` if too many requests are waiting, and ValueError if this one can never
        run.
        """

    def cancel(self, request_id: str) -> None:
        """Cancels a request, which the next step reports. Unknown or finished ids are ignored."""

    def swap(self, weights: Mapping[str, Tensor], version: int) -> None:
        """Overwrites the weights in place, between two steps.

        Running requests continue. Their next tokens belong to the new version, and reuse nothing
        that the old weights computed. Raises ValueError if the weights belong to another model.
        """

    def learn(self, tokens: Sequence[int]) -> None:
        """Offers another node's finished answer to the drafter."""

    def calibrate(self) -> None:
        """Measures the speeds that `pace` reports. The backend must be idle."""

    def step(self) -> list[Progress]:
        """Runs one pass. Returns the new tokens of each request, and which were cancelled."""

    def limit_cache(self, num_bytes: int) -> None:
        """Keeps the KV cache within this size until the next call, and frees at once what it must.

        No request is lost, and a sequence that runs alone may exceed the size. The cache never
        grows beyond the size with which it was made.
        """

    def shrink(self) -> None:
        """Reduces memory use after a call has run out of memory, so that the call can be repeated.

        No request is lost. Raises UserError if the backend cannot work with less memory.
        """


def with_room[T](
    engine: Backend, work: Callable[[], T], on_shrink: Callable[[], None] = lambda: None
) -> T:
    """Runs `work`, and repeats it with a smaller engine whenever memory runs out."""
    while True:
        try:
            return work()
        except (MemoryError, RuntimeError) as error:
            if not is_out_of_memory(error):
                raise
        engine.shrink()
        on_shrink()


class Allowance:
    """The limits on the cache, the rows and the prompt chunks, which a lack of memory halves."""

    def __init__(self, cache_bytes: int, num_rows: int, chunk_tokens: int) -> None:
        self._cache_bytes_max = cache_bytes
        self._cache_bytes = cache_bytes
        self._num_rows = num_rows
        self._chunk_tokens = chunk_tokens
        self._num_halvings = 0

    @property
    def cache_bytes(self) -> int:
        return self._cache_bytes >> self._num_halvings

    @property
    def num_rows(self) -> int:
        return max(1, self._num_rows >> self._num_halvings)

    @property
    def chunk_tokens(self) -> int:
        return max(1, self._chunk_tokens >> self._num_halvings)

    def limit_cache(self, num_bytes: int) -> None:
        """Sets the size of the cache before any halving. It never exceeds the initial size."""
        self._cache_bytes = min(num_bytes, self._cache_bytes_max)

    def halve(self, device: torch.device) -> None:
        """Halves all limits after the device has run out of memory, or raises UserError."""
        if self._num_halvings == _HALVINGS_MAX:
            raise UserError(
                f"out of memory on {device} with one sequence at a time; close other "
                "programs, choose a lower --precision, or join from a larger machine"
            )
        self._num_halvings += 1

    def undo_halving(self) -> None:
        """Undoes the last halving, if there was one."""
        self._num_halvings = max(0, self._num_halvings - 1)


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
def overwrite_weights(model: PreTrainedModel, weights: Mapping[str, Tensor]) -> None:
    """Copies the weights into the model. Raises ValueError if they belong to another model."""
    for name, parameter in _replaced(model, weights).items():
        parameter.copy_(weights[name].to(parameter.dtype))


def _replaced(model: PreTrainedModel, weights: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
    """Returns the parameters that `weights` replace. Raises ValueError unless the names match."""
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
