"""Picks the handlers that match the strategy of a node's core."""

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.spec import RunSpec
from p2pdiloco.strategies.gossip.settings import (
    outer_parts,
    partners_return,
)
from p2pdiloco.strategies.gossip.strategy import GossipStrategy
from p2pdiloco.strategies.hybrid import HybridStrategy
from p2pdiloco_daemon.shell import Shell
from p2pdiloco_daemon.strategies.base import StrategyHandlers
from p2pdiloco_daemon.strategies.gossip.handlers import GossipHandlers
from p2pdiloco_daemon.strategies.gossip.vectors import MixSettings
from p2pdiloco_daemon.strategies.hybrid import HybridHandlers
from p2pdiloco_daemon.strategies.quorum.handlers import QuorumHandlers


def handlers_of(spec: RunSpec, shell: Shell) -> StrategyHandlers:
    match shell.node.strategy:
        case GossipStrategy():
            return GossipHandlers(shell, _mix_settings(spec, shell.node.state.me))
        case HybridStrategy():
            return HybridHandlers(shell, _mix_settings(spec, shell.node.state.me))
        case _:
            return QuorumHandlers(shell)


def _mix_settings(spec: RunSpec, me: PeerId) -> MixSettings:
    return MixSettings(
        me=me,
        learning_rate=spec.outer.learning_rate,
        momentum=spec.outer.momentum,
        start_wire=spec.sync.mix_wire,
        outer_wire=spec.sync.wire,
        merge_rule=spec.sync.merge,
        outer_parts=outer_parts(spec),
        partners_return=partners_return(spec),
    )
