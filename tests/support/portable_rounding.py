"""Makes the merge of an adapter into its base round alike on every processor.

A matrix product's last bits depend on the kernel that the processor gets, since kernels order and
fuse their operations differently. IEEE 754 fixes the result of each single product and sum.
"""

from contextlib import AbstractContextManager
from functools import reduce
from unittest.mock import patch

import torch


def portable_rounding() -> AbstractContextManager[object]:
    return patch.object(torch, "mm", _multiply_in_order)


def _multiply_in_order(left: torch.Tensor, right: torch.Tensor) -> torch.Tensor:
    terms = (torch.outer(column, row) for column, row in zip(left.T, right, strict=True))
    return reduce(torch.add, terms)
