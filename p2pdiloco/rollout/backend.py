"""The interface of a generation engine.

It is implemented by the built-in `engine.Engine`, by `fallback.FallbackEngine`, and by the daemon's
client of vLLM.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

import torch
from torch import Tensor
from transformers import PreTrainedModel

from p2pdiloco.models.hardware.accelerators import is_out_of_memory
from p2pdiloco.rollout.pace import Pace
from p2pdiloco.rollout.request import Progress, Request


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
        """Measures the pace. The backend must be idle."""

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
