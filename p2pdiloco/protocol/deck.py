"""The order of the training data that all members share, as an endless run of numbered blocks.

Each epoch passes through all shards in turn. Each shard is shuffled and cut into `SHARD_BLOCKS`
equal blocks. A block's number therefore means the same on every node, although only a node that
holds the shard knows how many examples it has. `dealer.py` assigns the blocks to members.
"""

from dataclasses import dataclass

SHARD_BLOCKS = 4096
"""The blocks per shard.

In a full shard each has about 500 tokens; in a small one some are empty.
"""
BEGUN_KEPT = 64
"""The number of recently begun spans that a learner remembers.

It skips them in a new assignment, which may have been made before it reported them.
"""


@dataclass(frozen=True, slots=True)
class Deck:
    """The size of the run's data, and the shard at which this node begins."""

    num_shards: int
    epoch_tokens: int
    first_shard: int = 0
    """The shard that this node fetches first."""
    read_before: tuple[int, ...] = ()
    """The flattened spans of the blocks that the run's predecessor has read."""

    @property
    def epoch_blocks(self) -> int:
        return self.num_shards * SHARD_BLOCKS

    def blocks_of(self, tokens: float) -> int:
        """Returns about how many blocks hold this many tokens."""
        return round(tokens * self.epoch_blocks / self.epoch_tokens)
