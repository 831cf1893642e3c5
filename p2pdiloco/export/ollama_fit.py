"""Chooses the context and the GGUF type with which Ollama holds a run's model on a graphics card.

Ollama puts the layers that do not fit into the host's memory, where they are several times slower.
The choice needs only the spec, so it is known before the training.
"""

import math
from dataclasses import dataclass

from p2pdiloco.export.gguf_types import GGUF_TYPES, estimated_bytes
from p2pdiloco.models.memory.config_sizes import config_sizes
from p2pdiloco.spec import RunSpec

SMALL_TYPE = "q5_0"
"""The type if there is no card, or none fits it. It is the smallest that costs hardly any accuracy,
and a CPU answers the faster the smaller the file is."""

RESERVED_BYTES = 2 << 30
"""The part of a card that a model cannot use. The driver and a desktop take about 1 GiB, and from
its version 0.30 on, Ollama leaves 1 GiB of the rest unused."""

BATCH_TOKENS = 512
"""The tokens of a prompt that Ollama computes at once, by default."""

_CACHE_VALUE_BYTES = 2
_ACTIVATION_BYTES = 4
_LAYERS_WITHOUT_CACHE = ("linear_attention", "mamba", "conv")
"""The layer types whose state does not grow with the context."""


CONTEXT_TOKENS_MIN = 4096
"""Ollama's own default on a card of less than 23 GiB."""

ANSWER_ROOM_TOKENS = 1024
"""The room beyond the longest example. That example already includes an answer, so this room is for
a longer one. It costs an 8B model about 150 MB of cache."""

CONTEXT_STEP_TOKENS = 256
"""llama.cpp allocates its cache in multiples of this."""


@dataclass(frozen=True, slots=True)
class OllamaNeeds:
    """The memory that Ollama takes to run a model from a GGUF file of the type `kind`."""

    kind: str
    context_tokens: int
    file_bytes: int
    cache_bytes: int
    overhead_bytes: int
    host_bytes: int = 0
    """The part of the file that stays in the host's memory, since the model only looks it up."""

    @property
    def total_bytes(self) -> int:
        return self.file_bytes - self.host_bytes + self.cache_bytes + self.overhead_bytes

    def fits(self, card_bytes: int | None) -> bool:
        """Returns whether a card of this size holds it all. None stands for no card."""
        return card_bytes is not None and self.total_bytes <= card_bytes


def best_fit(spec: RunSpec, card_bytes: int | None) -> OllamaNeeds:
    """Returns the needs of the most accurate type that fits the card, or else of `SMALL_TYPE`."""
    candidates = (needs_of(spec, kind) for kind in GGUF_TYPES)
    return next((each for each in candidates if each.fits(card_bytes)), needs_of(spec, SMALL_TYPE))


def needs_of(spec: RunSpec, kind: str) -> OllamaNeeds:
    """Estimates Ollama's memory for one request that fills the export's context."""
    sizes = config_sizes(spec)
    context = context_tokens(spec)
    values_per_token = 2 * sizes.num_key_value_heads * sizes.head_size  # keys and values
    # A batch's largest tensor is its logits, or one layer's scores if attention is not fused.
    largest_row = max(sizes.vocabulary_size, sizes.num_heads * context)
    num_looked_up = sizes.num_end_values - sizes.vocabulary_size * sizes.width  # all but the head
    return OllamaNeeds(
        kind=kind,
        context_tokens=context,
        file_bytes=estimated_bytes(kind, num_parameters(spec), sizes.vocabulary_size * sizes.width),
        cache_bytes=_cached_tokens(spec, context) * values_per_token * _CACHE_VALUE_BYTES,
        overhead_bytes=RESERVED_BYTES + BATCH_TOKENS * largest_row * _ACTIVATION_BYTES,
        host_bytes=estimated_bytes(kind, num_looked_up, 0),
    )


def num_parameters(spec: RunSpec) -> int:
    """Returns the number of parameters of a signed run's model, with any adapter merged."""
    assert spec.genesis
    num_frozen = spec.footprint.num_frozen_parameters if spec.footprint else 0
    return num_frozen if spec.adapter else num_frozen + spec.genesis.num_parameters


def context_tokens(spec: RunSpec, num_positions: int | None = None) -> int:
    """Returns a context that holds the run's longest example, as far as the model's positions do.

    The export's Modelfile fixes this context. Otherwise Ollama gives a model a short one on most
    cards, and cuts a longer prompt without telling its user.

    `num_positions` is for a caller that has the model's config, which a draft's spec lacks.
    """
    needed = _longest_example(spec) + ANSWER_ROOM_TOKENS
    rounded = math.ceil(needed / CONTEXT_STEP_TOKENS) * CONTEXT_STEP_TOKENS
    wanted = max(rounded, CONTEXT_TOKENS_MIN)
    return min(wanted, num_positions or _num_positions(spec) or wanted)


def _cached_tokens(spec: RunSpec, context: int) -> int:
    """Returns the number of tokens in the KV cache, summed over the layers."""
    sizes = config_sizes(spec)
    in_window = min(context, sizes.window_tokens + BATCH_TOKENS)
    by_type = {"sliding_attention": in_window} | dict.fromkeys(_LAYERS_WITHOUT_CACHE, 0)
    if not sizes.layer_types:
        return sizes.num_layers * context
    return sum(by_type.get(layer, context) for layer in sizes.layer_types)


def _longest_example(spec: RunSpec) -> int:
    """Returns an upper bound on the tokens of a sequence that the run trains on."""
    limit = spec.data.sequence_length
    return min(limit, spec.footprint.example_tokens_max) if spec.footprint else limit


def _num_positions(spec: RunSpec) -> int:
    """Returns the number of the model's positions, or 0 if the spec does not state it."""
    if spec.architecture.preset:  # A preset is built with as many positions as a sequence has.
        return spec.data.sequence_length
    return config_sizes(spec).num_positions
