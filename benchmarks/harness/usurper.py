"""Makes a node try to take its run with ten keys. Until then it is honest.

    python -m benchmarks.harness.usurper FILE PYTHON -P -m p2pdiloco_daemon.cli.main join ...

It begins once FILE names one of `ATTACKS`. From then on it ignores the others' work and merges
alone. Its merges follow from their inputs, so no audit can convict it.
"""

import sys
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from unittest import mock

from benchmarks.harness.faulty_member import Fault
from p2pdiloco.protocol import actions, events
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.lineage import Contributor
from p2pdiloco.protocol.trust.merge_limits import attest
from p2pdiloco.protocol.wire import NO_HEAD, Heartbeat
from p2pdiloco.strategies.quorum.round import Pulled, Round
from p2pdiloco.strategies.quorum.state import QuorumRegister
from p2pdiloco.strategies.quorum.strategy import QuorumStrategy
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.training.shell.node_shell import NodeShell
from p2pdiloco_daemon.training.shell.restore import _Signer
from p2pdiloco_daemon.training.shell.strategies.quorum.handlers import QuorumHandlers

NUM_KEYS = 10


@dataclass(frozen=True, slots=True)
class Attack:
    scale: float
    """The factor of its outer gradients."""
    claim: int
    """Each further key claims this multiple of its true steps; 0 is one step."""


ATTACKS = {
    "builds a heavier lineage": Attack(scale=-10, claim=1),
    "extends the head alone": Attack(scale=-10, claim=0),
    "claims the run's end": Attack(scale=1, claim=64),
}


class Usurper:
    def __init__(self, shell: NodeShell, switch: Path) -> None:
        assert isinstance(shell.node.strategy, QuorumStrategy)
        self._shell, self._switch, self._strategy = shell, switch, shell.node.strategy
        self._keys = [Identity.generate() for _ in range(NUM_KEYS - 1)]
        self._attack: Attack | None = None
        self._handle, self._merge = shell.node.handle, self._strategy.synchronizer._merge_action
        vars(shell.node)["handle"] = self._handle_alone

    def _handle_alone(self, event: events.Event, now: float) -> list[actions.Action]:
        if self._attack is None and self._switch.exists():
            self._begin(ATTACKS.get(self._switch.read_text()))
        if self._attack and isinstance(event, events.MessageArrived):
            if isinstance(told := event.message, Heartbeat):
                idle = replace(told, ready=False, heads=(NO_HEAD,) * len(told.heads), step_s=0.0)
                event = replace(event, message=idle)
            else:
                event = events.Woke()
        return list(self._handle(event, now))

    def _begin(self, attack: Attack | None) -> None:
        self._attack = attack
        if attack:
            Fault(scale=attack.scale).inject(self._shell)
            vars(self._strategy.synchronizer)["_merge_action"] = self._merge_with_all_keys

    def _merge_with_all_keys(self, register: QuorumRegister, round_: Round) -> actions.Action:
        node = self._strategy.state
        if node.me in round_.pulled:
            for key in self._keys:
                self._add(round_, key, node.trust.subject(register.index, round_.parent, node.me))
        return self._merge(register, round_)

    def _add(self, round_: Round, key: Identity, subject: str) -> None:
        """Enters its own contribution once more, under that key."""
        node, peer = self._strategy.state, PeerId(key.peer_id)
        own, report = round_.pulled[node.me], round_.reports[node.me]
        assert self._attack and report.attestation
        steps = max(1, self._attack.claim * own.steps)
        part = Contributor(peer, max(1, own.tokens // own.steps) * steps, steps)
        digest, num_bytes, _ = report.attestation
        signed = attest(_Signer(key), node.config.run_id, subject, part, digest, num_bytes)
        round_.reports[peer] = replace(report, attestation=signed)
        round_.pulled[peer] = Pulled(part.tokens, part.steps, own.invite)
        assert isinstance(self._shell.strategy, QuorumHandlers)
        payloads = self._shell.strategy.rounds.running[round_.id].pulled
        payloads[peer, digest] = payloads[node.me, digest]


if __name__ == "__main__":
    _make = NodeShell.__init__

    def _make_usurper(shell: NodeShell, *args: Any, **kwargs: Any) -> None:
        _make(shell, *args, **kwargs)
        Usurper(shell, Path(sys.argv[1]))

    with mock.patch.object(NodeShell, "__init__", _make_usurper):
        sys.exit(main(sys.argv[6:]))
