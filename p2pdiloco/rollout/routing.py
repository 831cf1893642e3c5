"""Finds the tokens at which a mixture of experts nearly chose other experts.

The check of an engine compares its logits with those of a plain pass, and allows for rounding. At a
near tie, however, rounding decides which experts run. That moves the token's logits much further,
and those of later tokens a little, so the comparison ends there.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

TIE = 1e-5
"""Router scores this close, relative to a token's largest, count as tied. That is about 100 float32
roundings."""


class RouterTies(TorchFunctionMode):
    """Records the positions of near ties in the top-k selections of one pass over one sequence."""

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
            is_tied_T = best_TK[:, -2] - best_TK[:, -1] <= TIE * best_TK.abs().amax(dim=1)
            is_tied_T &= best_TK[:, -1].isfinite()  # A masked score competes with none.
            self.places.update(is_tied_T.nonzero()[:, 0].tolist())
