"""Builds the status of a node, whether it is paused, starting or running.

The status is what the page, the JSON and the metrics show. This module builds the sections that
need no running core, and `reporter.py` adds the others. Both collect `Facts`, which are plain
observations. From those, `diagnose` derives the node's state, its sentence and its findings.

A paused node imports this module, so it must not import torch.
"""

import json
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from importlib.metadata import version
from pathlib import Path
from typing import Protocol, Self

from p2pdiloco.data.sharding.held_out import scored_on
from p2pdiloco.display import short_id
from p2pdiloco.protocol.ledger import Ledger, Totals
from p2pdiloco.protocol.wire import PROTOCOL_VERSION
from p2pdiloco.spec import RunSpec
from p2pdiloco_bootstrap.libp2p.nat.reach import PathKind, PeerPath
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic
from p2pdiloco_daemon.status import view, whole_run
from p2pdiloco_daemon.status.control import Control, Pause
from p2pdiloco_daemon.status.diagnosis import diagnose
from p2pdiloco_daemon.status.facts import Facts
from p2pdiloco_daemon.status.findings import Cause
from p2pdiloco_daemon.status.metrics import Counters, ledger_totals, totals_of
from p2pdiloco_daemon.status.stages import MemberStage, StageReport
from p2pdiloco_daemon.status.whole_run import ResultRow
from p2pdiloco_daemon.storage.layout import NODE_FILE
from p2pdiloco_daemon.storage.node_directory import NodeDirectory
from p2pdiloco_daemon.system.progress import Meter
from p2pdiloco_daemon.training.isolation import Isolation
from p2pdiloco_daemon.training.reporting.provision_report import ProvisionReport, progress_of

_UNREADABLE = (
    OSError,
    RecursionError,
    KeyError,
    TypeError,
    ValueError,
    AttributeError,
    OverflowError,
)
"""The errors that reading a damaged or malformed ledger can raise."""
_IDLE = (Cause.FINISHED, Cause.SETTLED, Cause.NO_SCRIPT, Cause.NEEDS_CONSENT, Cause.LEARNER_DEAD)
"""The causes for which a node has no work, and needs no awake machine, until a person acts."""
SHOWN_AFTER_S = 2.0
"""Loads and evaluations are shown after this long, so that quick ones do not shake the page."""
_APP_VERSION = version("p2pdiloco")
"""The installed version. It is read only once, because that parses a file."""

logger = logging.getLogger(__name__)


class NetworkReport(Protocol):
    """The part of `network.network.Network` that the status reads."""

    restarts: int
    last_error: str | None

    @property
    def problem(self) -> str | None: ...
    @property
    def has_twin(self) -> bool: ...
    def isolation_reason(self) -> str | None: ...
    def refusal(self) -> str | None: ...
    def reach(self) -> str | None: ...
    def tunnel_state(self) -> str | None: ...
    def paths(self) -> Mapping[str, PeerPath]: ...
    def why_stays_relayed(self) -> str | None: ...
    def num_dependents(self) -> int: ...
    def addresses(self) -> Sequence[str]: ...
    def join_command(self) -> tuple[str, str] | None: ...
    def refusals(self) -> Mapping[str, int]: ...


class CoreReport(Protocol):
    """The part of `reporter.Reporter` that the builder reads."""

    @property
    def steps_taken(self) -> int: ...
    @property
    def tokens(self) -> Totals: ...
    def add_facts(self, facts: Facts) -> Facts: ...
    def add_sections(self, status: view.Status, started: float) -> view.Status: ...


@dataclass
class StatusBuilder:
    """Builds the status from whichever parts of the node exist so far.

    The node sets the optional fields as it creates those parts, and calls `attach` once it has a
    core.
    """

    node_dir: NodeDirectory
    peer_id: str
    node_name: str | None = None
    is_owner: bool = False
    spec: RunSpec | None = None
    run_id: str | None = None
    ledger: Ledger = field(default_factory=lambda: Ledger(0))
    """The saved account of this node's tokens, which is shown until `attach` is called."""
    now: Callable[[], float] = time.monotonic
    page_url: str | None = None
    sentence: str = "Starting."
    """What the starting node is doing, which is shown until `attach` is called."""
    no_spec: str | None = None
    """Why no peer has given the run's spec."""
    traffic: Traffic = field(default_factory=Traffic)
    network: NetworkReport | None = None
    provision: ProvisionReport = field(default_factory=ProvisionReport)
    isolation: Isolation = field(default_factory=Isolation)
    has_network: bool = True
    """Whether any network interface leads off this machine, as far as is known."""
    idle_gpus: tuple[str, ...] = ()
    """Why each of this machine's GPUs is not used, if the node has fallen back to the CPU."""
    pause: Callable[[], Pause | None] = lambda: None
    """Returns why the owner's node is offline. A member's pause is added by its `Controller`."""
    control: Callable[[], Control | None] = lambda: None
    """Returns the pause and the limits of the owner's node, which follows the run in a pause."""
    deadline: Callable[[], whole_run.Deadline | None] = lambda: None
    results: Callable[[], Sequence[ResultRow]] = lambda: ()
    general: Callable[[], whole_run.GeneralResult | None] = lambda: None
    result: Callable[[], whole_run.ResultSummary | None] = lambda: None
    ollama: whole_run.OllamaStep | None = None
    follows: str | None = None
    final_report: Callable[[], StageReport] = lambda: StageReport(stage=MemberStage.FINISHED)
    """Returns what a member tells the owner once the run is finished."""
    remaining: Callable[[], view.Remaining | None] = lambda: None
    meters: Callable[[], Sequence[Meter]] = lambda: ()
    """Returns the work under way in the learner, or in the owner's evaluation and export."""

    def __post_init__(self) -> None:
        self._started = self.now()
        self._core: CoreReport | None = None
        self._counters = Counters(ledger_totals(self._tokens()))

    @classmethod
    def of_member(cls, node_dir: NodeDirectory, peer_id: str, name: str | None) -> Self:
        """Returns a builder with the spec and the ledger that the directory holds. This blocks."""
        signed = node_dir.spec()
        ledger = _saved_ledger(node_dir.directory / NODE_FILE)
        if signed is None:
            return cls(node_dir, peer_id, name, ledger=ledger)
        return cls(node_dir, peer_id, name, spec=signed.spec, run_id=signed.run_id, ledger=ledger)

    def attach(self, core: CoreReport) -> None:
        """Shows this core from now on.

        The metrics count the ledger's totals from their present values.
        """
        self._core = core
        self._counters = Counters(ledger_totals(self._tokens()))

    def build(self) -> view.Status:
        """Returns the current status, and advances the Prometheus counters to it."""
        status = self._base()
        if self._core:
            status = self._core.add_sections(status, self._started)
        # The counter takes the steps since this daemon started, not the learner's restored total.
        steps = replace(status.learner, step=self._core.steps_taken if self._core else 0)
        totals = totals_of(replace(status, learner=steps))
        return replace(status, counters=self._counters.take(totals))

    def summary(self) -> str:
        """Returns the page's sentence, with the advice on its problems and the progress."""
        status = self.build()
        advice = [each.advice for each in status.findings if each.cause.is_problem and each.advice]
        return " ".join([status.sentence, *advice, *(f"{bar.words}." for bar in status.progress)])

    def has_work(self) -> bool:
        """Returns whether the node trains, prepares to train, evaluates, or looks for others."""
        return bool(self._facts().remaining) or not any(cause in _IDLE for cause in self.causes())

    def lasting_work(self) -> list[Meter]:
        """Returns the meters of the work that has lasted long enough to be shown."""
        return [meter for meter in self.meters() if meter.elapsed_s >= SHOWN_AFTER_S]

    def causes(self) -> list[Cause]:
        """Returns the causes of the current findings, which is cheaper than `build`."""
        return [each.cause for each in diagnose(self._facts()).findings]

    def _base(self) -> view.Status:
        """Returns the sections that need no core."""
        spec = self.spec
        network = self.network
        facts = self._facts()
        diagnosis = diagnose(facts)
        access = None
        result = self.result()
        membership_id = self.node_dir.membership_id
        run = view.Run(id=self.run_id or membership_id, membership_id=membership_id, name="")
        if spec:
            run = replace(
                run,
                name=spec.name,
                task=spec.task_name,
                is_script=spec.model.module is not None,
                generates_text=spec.traits.generates_text,
                unit=spec.traits.unit,
                scored_on=self.provision.scored_on or scored_on(spec),
                loss_per=spec.traits.loss_per,
                accuracy_name=spec.traits.accuracy_name,
                accuracy_meaning=spec.traits.accuracy_meaning,
            )
        if spec and network and self._core:
            command, audience = network.join_command() or (None, None)
            access = whole_run.Access(
                addresses=network.addresses(),
                join_command=command,
                join_audience=audience,
                refusals=dict(network.refusals()),
            )
        return view.Status(
            protocol_version=PROTOCOL_VERSION,
            app_version=_APP_VERSION,
            peer_id=self.peer_id,
            node_name=self.node_name or short_id(self.peer_id),
            run=run,
            state=diagnosis.state,
            sentence=diagnosis.sentence,
            findings=diagnosis.findings,
            control=self.control(),
            own_control=self.control(),
            deadline=self.deadline(),
            directory=facts.directory,
            page_url=self.page_url,
            remaining=facts.remaining,
            progress=[*self.provision.progress(), *map(progress_of, self.lasting_work())],
            files=self.provision.files,
            access=access,
            results=self.results(),
            general=self.general() or (result.general if result else None),
            result=result,
            ollama=self.ollama,
            follows=self.follows,
            overview=whole_run.Overview() if self.is_owner else None,
            tokens=self._tokens(),
            uptime_s=self.now() - self._started,
            traffic=_traffic(self.traffic),
            network=_network(network) if network else view.Network(),
        )

    def _facts(self) -> Facts:
        """Collects the observations from which `diagnose` derives the node's state."""
        network = self.network
        provision = self.provision
        facts = Facts(
            directory=str(self.node_dir.directory.absolute()),
            pause=self.pause(),
            remaining=self.remaining(),
            starting=self.sentence,
            no_spec=self.no_spec,
            stage=provision.stage,
            file_problem=provision.files.problem,
            file_lacks_room=provision.lacks_room,
            is_receiving=provision.is_receiving,
            network_problem=network.problem if network else None,
            has_twin=bool(network and network.has_twin),
            is_bootstrap_peer=self.is_owner,
            refusal=network.refusal() if network else None,
            isolation_reason=network.isolation_reason() if network else None,
            has_network=self.has_network,
            idle_gpus=self.idle_gpus,
            num_dependents=network.num_dependents() if network else 0,
            why_stays_relayed=network.why_stays_relayed() if network else None,
            stops_in_s=self.isolation.stops_in_s,
        )
        return self._core.add_facts(facts) if self._core else facts

    def _tokens(self) -> view.TokenLedger:
        unit = self.spec.traits.unit if self.spec else "token"
        totals = self._core.tokens if self._core else self.ledger.totals()
        # The ledger counts a token once for each fragment, since fragments are merged separately.
        return view.snapshot(view.TokenLedger, totals, unit=f"{unit}-fragments")


def _saved_ledger(path: Path) -> Ledger:
    """Reads the ledger that `NodeShell.save` has written.

    Returns an empty ledger if the file is missing or damaged, and warns in the second case.
    """
    try:
        return Ledger.load(json.loads(path.read_bytes())["core"]["ledger"])
    except FileNotFoundError:
        pass
    except _UNREADABLE as error:
        logger.warning("the tokens in %s cannot be shown (%r)", path, error)
    return Ledger(0)


def _network(network: NetworkReport) -> view.Network:
    return view.snapshot(
        view.Network,
        network,
        connected=network.problem is None,
        reach=network.reach(),
        tunnel=network.tunnel_state(),
        paths=_paths(network.paths()),
        num_dependents=network.num_dependents() or None,
    )


def _paths(paths: Mapping[str, PeerPath]) -> list[view.Path]:
    """Lists the paths to peers. The peers that cannot be reached come last."""
    peers = sorted(paths, key=lambda peer: (paths[peer].kind is PathKind.NONE, peer))
    return [
        view.Path(peer=peer, kind=paths[peer].kind.value, words=paths[peer].words)
        for peer in peers[: view.MEMBERS_MAX]
    ]


def _traffic(traffic: Traffic) -> view.Traffic:
    up = traffic.up
    down = traffic.down
    return view.Traffic(
        sent_bytes=up.total(),
        received_bytes=down.total(),
        upload_limit_bytes_per_s=traffic.uplink.rate,
        upload_capacity_bytes_per_s=traffic.uplink.capacity,
        relay_limit=traffic.relay_limit,
        by_kind={
            kind: view.ByteCount(sent_bytes=up[kind], received_bytes=down[kind])
            for kind in sorted(up.keys() | down.keys())
        },
    )
