"""A peer as a person starts it, which records its core's events and replays them when it leaves.

python -m benchmarks.harness.replayed_peer PYTHON -P -m p2pdiloco_daemon.cli.main join ...

The events go to a second core, which the daemon has never seen. The outcome is written as JSON
beside the peer's `--dir`.
"""

import json
import sys
from collections.abc import Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

from p2pdiloco.node import Node
from p2pdiloco.protocol.actions import Action
from p2pdiloco.protocol.config import NodeConfig
from p2pdiloco.protocol.events import Event
from p2pdiloco.protocol.signed.lineage import Signer
from p2pdiloco_daemon.cli import main as cli
from p2pdiloco_daemon.training.shell import restore

SUFFIX = ".replay.json"


class _Step(NamedTuple):
    event: Event
    now: float
    actions: list[Action]
    deadline: float | None


class _RecordingNode(Node):
    def __init__(self, config: NodeConfig, signer: Signer, *others: Any, **named: Any) -> None:
        self._second = Node(config, signer, *deepcopy(others), **deepcopy(named))
        self._steps: list[_Step] = []
        super().__init__(config, signer, *others, **named)

    def handle(self, event: Event, now: float) -> list[Action]:
        actions = super().handle(event, now)
        self._steps.append(deepcopy(_Step(event, now, actions, self.deadline)))
        if self.deadline is None:
            self._write_outcome()
        return actions

    def _write_outcome(self) -> None:
        difference = _first_difference(self._second, self._steps)
        outcome = {
            "difference": difference,
            "saves_the_same": self._second.save() == self.save(),
            "events": [type(step.event).__name__ for step in self._steps],
        }
        directory = Path(sys.argv[sys.argv.index("--dir") + 1])
        directory.with_suffix(SUFFIX).write_text(json.dumps(outcome))


def _first_difference(node: Node, steps: Sequence[_Step]) -> str | None:
    for number, step in enumerate(steps):
        actions = node.handle(step.event, step.now)
        if actions != step.actions or node.deadline != step.deadline:
            return f"event {number} was {step}, but now gives {actions} and {node.deadline}"
    return None


if __name__ == "__main__":
    with patch.object(restore, "Node", _RecordingNode):
        sys.exit(cli.main(sys.argv[5:]))
