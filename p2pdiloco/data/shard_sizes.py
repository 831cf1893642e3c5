"""Measures the shards that a node holds: their examples, targets and other tokens."""

from collections.abc import Iterable
from itertools import chain

from p2pdiloco.data.records import Example
from p2pdiloco.data.sharding.shards import Shard
from p2pdiloco.errors import StoreError
from p2pdiloco.protocol.signed.orders import DataSize
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles, shard_name, shards_in

EXAMPLES_READ = 20_000
"""Larger data is estimated from about this many examples, since each shard is a shuffled sample."""


EXAMPLES_SAMPLED = 1000
"""The number of examples from which `processed_per_target` is computed. Each shard is a shuffled
sample of the data, so the result is within 5 %."""


def own_data_size(spec: RunSpec, files: RunFiles) -> DataSize | None:
    """Reads a member's own training shards, and returns the size that it announces.

    Returns None for an attached script, which has no shards, and for a task's own kind of shard.
    """
    try:
        size = _count(spec, files)
    except StoreError:  # If the shard is damaged, the learner reports that.
        return None
    return size if size.tokens else None


def processed_per_target(spec: RunSpec, files: RunFiles) -> float | None:
    """Returns the number of tokens in the data for each target token, not counting padding.

    A run counts its targets, such as the answers of chats. Other trainers report their speed in all
    tokens, prompts included, so the status also gives its speeds times this factor. The same factor
    turns a step's tokens into the targets that a typical batch of its size has.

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


def _count(spec: RunSpec, files: RunFiles) -> DataSize:
    paths = [files.data / shard_name(index) for index in shards_in(files.data)]
    if spec.traits.classifies_images:
        from p2pdiloco.data.classification.shards import (
            ImageShard,  # imported late: it needs Pillow
        )

        num_images = sum(len(ImageShard(path)) for path in paths)
        return DataSize(examples=num_images, tokens=num_images)
    num_examples = 0
    num_targets = 0.0
    for shard in map(Shard, paths):
        num_read = min(len(shard), 1 + EXAMPLES_READ // len(paths))
        targets_read = sum(shard[index].num_targets for index in range(num_read))
        num_examples += len(shard)
        num_targets += targets_read * len(shard) / num_read
    return DataSize(num_examples, round(num_targets))
