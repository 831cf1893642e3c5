"""Chooses the context that an export's Modelfile fixes.

Without that setting, Ollama gives a model a short context on most cards, and cuts a longer prompt
without telling its user. This module needs only the spec, so it also serves before the training.
"""

import math

from p2pdiloco.models.memory.config_sizes import config_sizes
from p2pdiloco.spec import RunSpec

CONTEXT_TOKENS_MIN = 4096
"""Ollama's own default on a card of less than 23 GiB."""

ANSWER_ROOM_TOKENS = 1024
"""The room beyond the longest example. That example already includes an answer, so this room is for
a longer one. It costs an 8B model about 150 MB of cache."""

CONTEXT_STEP_TOKENS = 256
"""llama.cpp allocates its cache in multiples of this."""


def context_tokens(spec: RunSpec, num_positions: int | None = None) -> int:
    """Returns a context that holds the run's longest example, as far as the model's positions do.

    `num_positions` is for a caller that has the model's config, which a draft's spec lacks.
    """
    needed = _longest_example(spec) + ANSWER_ROOM_TOKENS
    rounded = math.ceil(needed / CONTEXT_STEP_TOKENS) * CONTEXT_STEP_TOKENS
    wanted = max(rounded, CONTEXT_TOKENS_MIN)
    return min(wanted, num_positions or _num_positions(spec) or wanted)


def _longest_example(spec: RunSpec) -> int:
    """Returns an upper bound on the tokens of a sequence that the run trains on."""
    limit = spec.data.sequence_length
    return min(limit, spec.footprint.example_tokens_max) if spec.footprint else limit


def _num_positions(spec: RunSpec) -> int:
    """Returns the number of the model's positions, or 0 if the spec does not state it."""
    if spec.architecture.preset:  # A preset is built with as many positions as a sequence has.
        return spec.data.sequence_length
    return config_sizes(spec).num_positions
