"""An owner and friends behind NATs, as real daemons in a lab, with or without tunnels."""

import os
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from unittest.mock import patch

from benchmarks.harness.daemons import NodeProcess, RelayProcess
from benchmarks.harness.network.homes_swarm import PACED, PORT, RELAY_LINK, SPEC
from benchmarks.harness.network.lab import Host, Lab, Rate, open_lab
from benchmarks.harness.network.stand_in_relay import StandInRelay, running_stand_in
from benchmarks.harness.swarm import Swarm
from p2pdiloco_bootstrap.membership.relay_urls import NO_RELAYS, RELAYS_VARIABLE
from p2pdiloco_daemon.status.view import JsonObject

HOME_LINK = Rate(up=20, down=100)
ROUND_TRIP_S = 0.04


class Arm(Enum):
    """The way in which the homes connect."""

    TUNNEL = "no flags, with a stand-in for the public relays"
    OWN = "tunnels that meet at the run's own relay"
    CIRCUITS = "the run's own relay, without tunnels"
    VPN = "every host can be dialed"
    NONE = "no relay and no tunnel"


@dataclass(frozen=True, slots=True)
class Friends:
    lab: Lab
    swarm: Swarm
    stand_in: StandInRelay | None

    @property
    def nodes(self) -> list[NodeProcess]:
        return list(self.swarm.nodes.values())

    def join(self, name: str, host: Host) -> NodeProcess:
        return self.swarm.join(name, invite=self.swarm.first.invite_for(name), machine=host)

    def wait_until_merged_with_others(self, node: NodeProcess) -> None:
        """Waits until the bootstrap peer has two merges of the node with another member, and the
        node has one too. Only the first may have begun before this call."""
        peer, started = node.get()["peer_id"], time.monotonic()

        def num_joint_merges(status: JsonObject) -> int:
            age_s = time.monotonic() - started
            new = (each for each in status["rounds"] if each["seconds_ago"] < age_s)
            merged = (each["contributors"] for each in new if each["outcome"] == "merged")
            return sum(peer in contributors and len(contributors) > 1 for contributors in merged)

        self.swarm.first.until("joint merges", lambda status: num_joint_merges(status) >= 2)
        node.until("a joint merge", num_joint_merges)


@contextmanager
def running_friends(
    arm: Arm,
    names: Sequence[str],
    symmetric: str | None = None,
    spec: str = SPEC,
    keep: Path | None = None,
    num_relays: int = 1,
) -> Iterator[Friends]:
    """Starts the bootstrap peer and a node for each name. The logs stay in `keep`."""
    with ExitStack() as stack:
        root = keep or Path(stack.enter_context(tempfile.TemporaryDirectory("-tunnels")))
        root.mkdir(parents=True, exist_ok=True)
        lab = stack.enter_context(open_lab())
        for name in ("owner", *names):
            if arm is Arm.VPN:
                lab.public(name, HOME_LINK)
            else:
                lab.behind_nat(name, HOME_LINK, symmetric=name == symmetric)
        server = lab.public("relay", RELAY_LINK)
        for host in lab.hosts.values():
            host.congestion_control("cubic")
        lab.impair(ROUND_TRIP_S)
        stand_in = stack.enter_context(running_stand_in(server)) if arm is Arm.TUNNEL else None
        relays = ",".join(stand_in.urls[:num_relays]) if stand_in else NO_RELAYS
        stack.enter_context(patch.dict(os.environ, {RELAYS_VARIABLE: relays}))
        options = ["--meet-at", "own"] if arm is Arm.OWN else []
        if arm in (Arm.OWN, Arm.CIRCUITS):
            relay = RelayProcess(root / "relay", server)
            stack.callback(relay.end)
            options += ["--relay", relay.ticket]
        owner = lab.hosts["owner"]
        swarm = Swarm(root, spec, machine=owner, port=PORT, launcher=PACED, options=options)
        friends = Friends(lab, stack.enter_context(swarm), stand_in)
        for name in names:
            friends.join(name, lab.hosts[name])
        yield friends
