import numpy as np
import pytest
import torch

from p2pdiloco.models.fragment_tensors import FragmentTensors
from p2pdiloco.optim.fragments import plan_fragments

VALUES = np.random.default_rng(0).standard_normal(12, np.float32)


def access(tensors: dict[str, torch.Tensor]) -> FragmentTensors:
    shapes = {name: tuple(tensor.shape) for name, tensor in tensors.items()}
    return FragmentTensors(tensors, plan_fragments(shapes, 1, ()))


def read(tensors: FragmentTensors) -> np.ndarray:
    out = np.empty_like(VALUES)
    tensors.read(0, out)
    return out


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64])
def test_what_was_written_is_read_exactly_in_every_precision(dtype: torch.dtype) -> None:
    weight = torch.zeros(3, 4, dtype=dtype)
    tensors = access({"weight": weight})
    tensors.write(0, VALUES)
    assert np.array_equal(read(tensors), VALUES)
    assert torch.equal(weight, torch.from_numpy(VALUES).view(3, 4).to(dtype))


def test_a_kept_share_of_a_bf16_tensor_has_no_rounding_error() -> None:
    tensors = access({"weight": torch.zeros(3, 4, dtype=torch.bfloat16)})
    tensors.write(0, VALUES)
    tensors.write(0, VALUES, share=0.5)
    assert np.array_equal(read(tensors), VALUES + np.float32(0.5) * VALUES)


def test_the_memory_format_of_a_tensor_does_not_change_the_order_of_its_values() -> None:
    weight = torch.zeros(1, 3, 2, 2).contiguous(memory_format=torch.channels_last)
    access({"weight": weight}).write(0, VALUES)
    assert np.array_equal(weight.flatten().numpy(), VALUES)
