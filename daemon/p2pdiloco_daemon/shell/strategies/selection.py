"""Picks the handlers that match the strategy of a node's core."""

from p2pdiloco.spec import RunSpec
from p2pdiloco.strategies.gossip.strategy import GossipStrategy
from p2pdiloco.strategies.hybrid import HybridStrategy
from p2pdiloco_daemon.shell.interface import Shell
from p2pdiloco_daemon.shell.strategies.base import StrategyHandlers
from p2pdiloco_daemon.shell.strategies.gossip.handlers import GossipHandlers
from p2pdiloco_daemon.shell.strategies.gossip.vectors import MixSettings
from p2pdiloco_daemon.shell.strategies.hybrid import HybridHandlers
from p2pdiloco_daemon.shell.strategies.quorum.handlers import QuorumHandlers


def handlers_of(spec: RunSpec, shell: Shell) -> StrategyHandlers:
    shares_data = spec.directions_agree
    match shell.node.strategy:
        case GossipStrategy():
            return GossipHandlers(shell, MixSettings.of(spec, shell.node.state.me))
        case HybridStrategy():
            return HybridHandlers(shell, MixSettings.of(spec, shell.node.state.me), shares_data)
        case _:
            return QuorumHandlers(shell, shares_data)
