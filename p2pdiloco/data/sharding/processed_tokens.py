"""Converts the tokens that a run counts into all tokens that pass through the model.

A run counts its targets, such as the answers of chats. Other trainers report their speed in all
tokens, prompts included, so the status also gives its speeds times this module's factor. The
same factor turns a step's tokens into the targets that a typical batch of its size has.
"""

from collections.abc import Iterable
from itertools import chain

from p2pdiloco.data.records import Example
from p2pdiloco.data.sharding.shards import Shard
from p2pdiloco.errors import StoreError
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles, shard_name, shards_in

EXAMPLES_SAMPLED = 1000
"""The number of examples from which the factor is computed. Each shard is a shuffled sample of the
data, so this gives the factor within 5 %."""


def processed_per_target(spec: RunSpec, files: RunFiles) -> float | None:
    """Returns the number of tokens in the data for each target token, not counting padding.

    Returns None if this peer cannot know that: in an RL run, or without a readable shard of the
    chats. This function reads a file.
    """
    if spec.traits.rolls_out:
        return None
    if not spec.traits.marks_answers:
        return 1.0
    indexes = shards_in(files.data)
    if not indexes:
        return None
    try:
        examples = Shard(files.data / shard_name(indexes[0]))[:EXAMPLES_SAMPLED]
    except StoreError:  # The learner, which needs the shard, reports this.
        return None
    num_targets = sum(example.num_targets for example in examples)
    num_tokens = count_processed(examples, spec.traits.num_sequences)
    return num_tokens / num_targets if num_targets else None


def count_processed(examples: Iterable[Example], num_sequences: int) -> int:
    """Returns all tokens of examples that each join `num_sequences`, not counting padding."""
    # A forked example counts as it is, since its common start is computed once.
    parts = (each.sequences(num_sequences) if num_sequences > 1 else [each] for each in examples)
    return sum(len(sequence.tokens) for sequence in chain.from_iterable(parts))
