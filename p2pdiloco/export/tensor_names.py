"""Maps a checkpoint's tensor names to the model's, as transformers does.

transformers renames tensors, adds or strips a prefix, and fuses experts. `save_pretrained` undoes
only a part of that, and less for a model that was built from its config, as a member's is.
"""

import copy
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator

from torch import Tensor
from transformers import PreTrainedModel
from transformers.conversion_mapping import get_model_conversion_mapping
from transformers.core_model_loading import (
    WeightConverter,
    WeightRenaming,
    rename_source_key,
    revert_weight_conversion,
)


class TensorNames:
    """The mapping for one checkpoint. `stored` are the names in the checkpoint. The model has no
    adapter."""

    def __init__(self, model: PreTrainedModel, stored: Collection[str]) -> None:
        self._model, self._stored = model, stored
        self._state: dict[str, Tensor] = model.state_dict(keep_vars=True)
        self._rules = get_model_conversion_mapping(model)
        self._renamed: dict[str, str] = {}
        """The model's name for each tensor that it loads as it is."""
        loaded = {name for name in stored if self._follow(name)}
        self.unused = [name for name in stored if not _is_part_of(name, loaded)]
        """The checkpoint's tensors that the model does not load."""

    def values(self, value_of: Callable[[Tensor], Tensor]) -> Iterator[tuple[str, Tensor]]:
        """Yields the values of the model's tensors in the checkpoint's form, and those that it
        lacks. Tensors that are fused or split are converted a layer at a time."""
        for name, own in self._renamed.items():
            yield name, value_of(self._state[own]).detach()
        seen = {id(self._state[own]) for own in self._renamed.values()}
        layers = defaultdict[str, list[str]](list)
        for name, tensor in self._state.items():
            if id(tensor) not in seen:
                seen.add(id(tensor))
                layers[layer[0] if (layer := re.match(r".*?\.\d+\.", name)) else ""].append(name)
        as_loaded = copy.copy(self._model)
        as_loaded._weight_conversions = [rule for rule in self._rules if rule.was_used()]
        for names in layers.values():
            rest = {name: value_of(self._state[name]).detach() for name in names}
            for name, tensor in revert_weight_conversion(as_loaded, rest).items():
                bare = name.removeprefix(f"{self._model.base_model_prefix}.")
                yield bare if bare in self._stored else name, tensor.detach()

    def _follow(self, name: str) -> bool:
        """Returns whether the model loads this tensor."""
        renamings = [rule for rule in self._rules if isinstance(rule, WeightRenaming)]
        converters = [rule for rule in self._rules if isinstance(rule, WeightConverter)]
        prefix = self._model.base_model_prefix
        own, converter = rename_source_key(name, renamings, converters, prefix, self._state)
        if own not in self._state and name in self._state:
            own, converter = name, None
        if own in self._state and converter is None:
            self._renamed[name] = own
        return own in self._state


def _is_part_of(name: str, tensors: Collection[str]) -> bool:
    """Whether a tensor belongs to one of these, as the scales of a quantized weight do by name."""
    parts = name.split(".")
    return any(".".join(parts[: end + 1]) in tensors for end in range(len(parts)))
