"""The order of the data that all members share, as endless numbered blocks.

Each epoch has all shards in turn, and each shard is shuffled and cut into `SHARD_BLOCKS` equal
blocks. Numbers thus mean the same on every node, although only a node that holds a shard knows how
many examples it has.
"""

from dataclasses import dataclass

SHARD_BLOCKS = 4096
"""The blocks of a shard: about 500 tokens each in a full one, and some empty in a small one."""
BEGUN_KEPT = 64
"""The number of its last spans that a learner skips in a new assignment, which may be older."""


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
