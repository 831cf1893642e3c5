"""Measures a member's own training data, whose size it announces to the others."""

from p2pdiloco.data.sharding.shards import Shard
from p2pdiloco.errors import StoreError
from p2pdiloco.protocol.signed.orders import DataSize
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles, shard_name, shards_in

EXAMPLES_READ = 20_000
"""Larger data is estimated from about this many examples, since each shard is a shuffled sample."""


def own_data_size(spec: RunSpec, files: RunFiles) -> DataSize | None:
    """Reads the training shards, and returns their size.

    Returns None for an attached script, which has no shards, and for a task's own kind of shard.
    """
    try:
        size = _count(spec, files)
    except StoreError:  # If the shard is damaged, the learner reports that.
        return None
    return size if size.tokens else None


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
