"""The order of the data that all members share, as endless numbered blocks.

Each epoch has all shards in turn, and each shard is shuffled and cut into `SHARD_BLOCKS` equal
blocks. Numbers thus mean the same on every node, although only a node that holds a shard knows how
many examples it has.
"""

from dataclasses import dataclass

SHARD_BLOCKS = 4096
"""A block of a full shard has about 500 tokens. Some blocks of a small one are empty."""
BEGUN_KEPT = 64
"""A learner skips its last spans in a new deal, which may be older than its report of them."""


@dataclass(frozen=True, slots=True)
class Deck:
    num_shards: int
    epoch_tokens: int
    first_shard: int = 0
    """The shard that this node fetches first."""

    @property
    def epoch_blocks(self) -> int:
        return self.num_shards * SHARD_BLOCKS

    def blocks_of(self, tokens: float) -> int:
        """Returns about how many blocks hold this many tokens."""
        return round(tokens * self.epoch_blocks / self.epoch_tokens)
