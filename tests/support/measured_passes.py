"""Spares the tests from measuring the memory of the same tiny model for every run that they build.

That takes half of the time of a build. Tests of the measurement itself must not use this.
"""

from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from unittest.mock import patch

from transformers import PreTrainedModel

from p2pdiloco.models.pass_memory import measure_passes
from p2pdiloco.spec.genesis import PassMemory
from p2pdiloco_daemon.owner.preflight import language_model

_KNOWN: dict[Hashable, tuple[PassMemory, ...]] = {}


@contextmanager
def remembered_passes() -> Iterator[None]:
    """Lets a build take the measurement of an earlier model that differs only in its values."""
    with patch.object(language_model, "measure_passes", _measure_once):
        yield


def _measure_once(model: PreTrainedModel, length: int, packs: bool) -> tuple[PassMemory, ...]:
    config = repr(model.config.to_dict() | {"_name_or_path": ""})
    tensors = tuple(
        (name, each.shape, each.dtype, each.requires_grad)
        for name, each in model.named_parameters()
    )
    key = (config, repr(model), tensors, length, packs)
    if key not in _KNOWN:
        _KNOWN[key] = measure_passes(model, length, packs)
    return _KNOWN[key]
