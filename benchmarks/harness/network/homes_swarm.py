"""An owner and four members in homes of their own, as real daemons in a lab."""

import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from benchmarks.harness.daemons import NodeProcess, RelayProcess
from benchmarks.harness.launchers import Forked
from benchmarks.harness.network.lab import Host, Lab, Rate, open_lab
from benchmarks.harness.small_run import require_algorithm
from benchmarks.harness.swarm import Swarm
from p2pdiloco_daemon.status.view import JsonObject

SPEC = """
name = "homes"
[model.config]
model_type = "llama"
vocab_size = 256
hidden_size = 64
intermediate_size = 192
num_hidden_layers = 2
num_attention_heads = 2
tie_word_embeddings = true
[data]
sequence_length = 32
"""
MEMBERS = ("ann", "bob", "cyd", "dan")
HOME_LINK, RELAY_LINK = Rate(up=10, down=50), Rate(up=100, down=100)
PORT = 8600
_LEARNER = "benchmarks.harness.network.homes_learner"
PACED = Forked((_LEARNER,), within=f"{_LEARNER}:as_learner")


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """Whoever is not `dialable` is behind a NAT, and the last member's is symmetric."""

    has_relay: bool = True
    has_vpn: bool = False
    dialable: tuple[str, ...] = ()
    round_trip_s: float = 0.0
    loss: float = 0.0
    congestion_control: str | None = None
    """By default the machine's."""
    owners_link: Rate = HOME_LINK
    relays_link: Rate = RELAY_LINK


@dataclass(frozen=True, slots=True)
class Homes:
    lab: Lab
    swarm: Swarm
    relay: RelayProcess | None
    vpn_addresses: Sequence[str]
    """The owner's, and then the members'."""

    @property
    def nodes(self) -> list[NodeProcess]:
        return list(self.swarm.nodes.values())

    def tokens(self, kind: str) -> list[int]:
        """Returns each member's tokens of a kind, such as "merged"."""
        return [node.get()["tokens"][kind] for node in self.nodes]

    def wait_for_merges_of_all(self) -> None:
        """Waits until tokens that each member has yet to process are merged."""
        for node, tokens in [(node, node.get()["tokens"]) for node in self.nodes]:
            node.until("a new merge", partial(_has_merged, tokens["merged"] + tokens["pending"]))


@contextmanager
def running_homes(layout: Layout, keep: Path | None = None) -> Iterator[Homes]:
    """Starts all as the manual says, with no flag but `--relay`. The logs stay in `keep`."""
    with ExitStack() as stack:
        root = keep or Path(stack.enter_context(tempfile.TemporaryDirectory("-homes")))
        lab = stack.enter_context(open_lab())
        owner, *hosts = (_home(lab, name, layout) for name in ("owner", *MEMBERS))
        vpn = lab.private_network([owner, *hosts]) if layout.has_vpn else []
        rented = lab.public("relay", layout.relays_link) if layout.has_relay else None
        for host in lab.hosts.values():
            host.congestion_control(layout.congestion_control)
        if layout.round_trip_s:
            lab.impair(layout.round_trip_s, layout.loss)
        relay = RelayProcess(root / "relay", rented) if rented else None
        if relay:
            stack.callback(relay.end)
        options = ["--relay", relay.ticket] if relay else []
        swarm = Swarm(root, SPEC, machine=owner, port=PORT, launcher=PACED, options=options)
        stack.enter_context(swarm)
        require_algorithm(swarm.first.spec)
        for host in hosts:
            swarm.join(host.name, invite=swarm.first.invite_for(host.name), machine=host)
        yield Homes(lab, swarm, relay, vpn)


def _home(lab: Lab, name: str, layout: Layout) -> Host:
    link = layout.owners_link if name == "owner" else HOME_LINK
    if name in layout.dialable:
        return lab.public(name, link)
    return lab.behind_nat(name, link, symmetric=name == MEMBERS[-1])


def _has_merged(more_than: int, status: JsonObject) -> bool:
    return bool(status["tokens"]["merged"] > more_than)
