"""Batch normalization needs several images in the smallest part of a batch."""

import pytest

from p2pdiloco.errors import UserError
from p2pdiloco.spec import InnerSpec, RunSpec
from p2pdiloco_daemon.owner.preflight.vision_build import _require_merged_buffers


def test_a_divisor_that_leaves_one_image_is_refused() -> None:
    draft = RunSpec(name="a", inner=InnerSpec(batch_size=16, batch_divisor=16))
    with pytest.raises(UserError, match="leaves one image per step"):
        _require_merged_buffers(draft, "resnet")
