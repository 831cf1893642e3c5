"""Picks the strategy of a node."""

from p2pdiloco.protocol.state import NodeConfig
from p2pdiloco.strategies.base import Strategy
from p2pdiloco.strategies.gossip.strategy import GossipStrategy
from p2pdiloco.strategies.hybrid import HybridStrategy
from p2pdiloco.strategies.quorum.strategy import QuorumStrategy


def strategy_of(config: NodeConfig) -> type[Strategy]:
    if config.gossip:
        return GossipStrategy
    return HybridStrategy if config.mixes_below_quorum else QuorumStrategy
