"""Maps a checkpoint's tensor names to the model's, as transformers does.

transformers renames tensors, adds or strips a prefix, and fuses experts. `save_pretrained` undoes
only a part of that, and less for a model that was built from its config, as a member's is.
"""

import copy
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor
from transformers import PreTrainedModel
from transformers.conversion_mapping import get_model_conversion_mapping
from transformers.core_model_loading import (
    WeightConverter,
    WeightRenaming,
    dot_natural_key,
    rename_source_key,
    revert_weight_conversion,
)

from p2pdiloco.models.run_model import BlocksOf


class Value(NamedTuple):
    """A tensor's shape, and a function that computes the tensor in blocks of rows."""

    shape: torch.Size
    blocks: Callable[[], Iterable[Tensor]]

    @classmethod
    def of(cls, tensor: Tensor) -> Value:
        return cls(tensor.shape, lambda: [tensor])


def joined(blocks: Iterable[Tensor]) -> Tensor:
    """Concatenates blocks of rows into one tensor. A single block is not copied."""
    first, *more = blocks
    return torch.cat([first, *more]) if more else first


class TensorNames:
    """The mapping between the tensors of one checkpoint and those of a model without an adapter.

    A *stored* name is one in the checkpoint, and an *own* name is one in the model. transformers
    loads a stored tensor as it is, perhaps under another name, or converts it, as when it fuses the
    matrices of all experts into one tensor. `load` goes from the checkpoint to the model, and
    `values` goes back.
    """

    def __init__(self, model: PreTrainedModel, stored: Collection[str]) -> None:
        self._model = model
        self._stored = stored
        self._state: dict[str, Tensor] = model.state_dict(keep_vars=True)
        self._rules = get_model_conversion_mapping(model)
        converters = (rule for rule in self._rules if isinstance(rule, WeightConverter))
        self._converters = {each: rule for rule in converters for each in rule.source_patterns}
        self._renamed: dict[str, str] = {}
        """The model's name for each stored tensor that it loads without conversion."""
        self._fused = defaultdict[Tensor, list[tuple[str, str, str]]](list)
        """The stored parts of each tensor that the model converts on loading. A part is its name in
        the model, its name in the checkpoint, and the pattern of its converter."""
        loaded: set[str] = set()
        for name in sorted(stored, key=dot_natural_key):
            is_loaded = self._record_destination(name)
            if is_loaded:
                loaded.add(name)
        self._sources = {self._state[own]: name for name, own in self._renamed.items()}
        """The stored name of each tensor that the model loads without conversion."""
        self.unused = [name for name in stored if not is_part_of(name, loaded)]
        """The checkpoint's tensors that the model does not load."""

    def load(self, tensor: Tensor, read: Callable[[str], Iterable[Tensor]]) -> Iterator[Tensor]:
        """Yields the blocks that transformers would load into a tensor of the model.

        `read` returns the blocks of a stored tensor by its name. Nothing is yielded if the
        checkpoint lacks the tensor.
        """
        if tensor in self._sources:
            yield from read(self._sources[tensor])
            return
        parts = self._fused.get(tensor)
        if parts:
            first, _, pattern = parts[0]
            rule = copy.deepcopy(self._converters[pattern])
            for own, name, pattern in parts:
                rule.add_tensor(own, name, pattern, joined(read(name)))
            made = rule.convert(first, model=self._model, config=self._model.config)
            value = next(made[own] for own in made if self._state.get(own) is tensor)
            yield value[0] if isinstance(value, list) else value

    def parts_of(self, tensors: Iterable[Tensor]) -> set[str]:
        """Returns the names of the stored tensors that transformers joins into any of these."""
        return {name for tensor in tensors for _, name, _ in self._fused.get(tensor, ())}

    def values(
        self, blocks_of: BlocksOf, copied: Collection[str] = ()
    ) -> Iterator[tuple[str, Value]]:
        """Yields the model's tensors under the checkpoint's names and in its layout.

        Tensors that the checkpoint lacks are included. Tensors that transformers fuses or splits
        are converted one layer at a time, unless the caller has `copied` all their stored parts.
        """
        for name, own in self._renamed.items():
            yield name, Value(self._state[own].shape, partial(blocks_of, self._state[own]))
        # transformers reverts the conversions that a model lists as those with which it was loaded.
        as_loaded = copy.copy(self._model)
        as_loaded._weight_conversions = [rule for rule in self._rules if rule.was_used()]
        seen = set(self._sources)
        seen.update(each for each in self._fused if self.parts_of([each]).issubset(copied))
        layers = defaultdict[str, list[str]](list)
        head = getattr(self._model.get_output_embeddings(), "weight", None)
        for name, tensor in self._state.items():
            # A head that the checkpoint lacks was untied in training. It is large, so it is only
            # renamed, and stays in blocks.
            if tensor is head and not (tensor in seen or tensor in self._fused):
                (stored,) = revert_weight_conversion(as_loaded, {name: tensor})
                yield stored, Value(tensor.shape, partial(blocks_of, tensor))
            elif tensor not in seen:
                layers[_layer_prefix(name)].append(name)
            seen.add(tensor)
        for names in layers.values():
            rest = {}
            for name in names:
                blocks = list(blocks_of(self._state[name]))
                if blocks:
                    rest[name] = joined(blocks)
            for name, tensor in revert_weight_conversion(as_loaded, rest).items():
                bare = name.removeprefix(f"{self._model.base_model_prefix}.")
                stored_name = bare if bare in self._stored else name
                yield stored_name, Value.of(tensor)

    def _record_destination(self, name: str) -> bool:
        """Records where the model loads a stored tensor, and returns whether it loads it at all."""
        renamings = [rule for rule in self._rules if isinstance(rule, WeightRenaming)]
        converters = [rule for rule in self._rules if isinstance(rule, WeightConverter)]
        prefix = self._model.base_model_prefix
        own, converter = rename_source_key(name, renamings, converters, prefix, self._state)
        if own not in self._state and name in self._state:
            own = name
            converter = None
        if own in self._state and converter is None:
            self._renamed[name] = own
        elif own in self._state:
            targets = self._converters[converter].target_patterns
            for each in (own.replace(targets[0], target) for target in targets):
                if each in self._state:
                    self._fused[self._state[each]].append((own, name, converter))
        return own in self._state


def is_part_of(name: str, tensors: Collection[str]) -> bool:
    """Returns whether `name` is in `tensors` or lies below one, as a quantized weight's scales
    do."""
    parts = name.split(".")
    return any(".".join(parts[: end + 1]) in tensors for end in range(len(parts)))


def _layer_prefix(name: str) -> str:
    """Returns a tensor's name up to the number of its layer, or "" if it is in no layer."""
    found = re.match(r".*?\.\d+\.", name)
    return found[0] if found else ""
