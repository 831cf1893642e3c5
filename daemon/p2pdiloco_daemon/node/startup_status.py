"""The status of a node from its first second on, before most of its parts exist."""

import asyncio
from dataclasses import replace
from importlib.metadata import version

from p2pdiloco.protocol.wire import PROTOCOL_VERSION
from p2pdiloco_bootstrap.libp2p.serving import Traffic
from p2pdiloco_daemon.node.status import NetworkReport, Reporter, traffic_status, with_network
from p2pdiloco_daemon.provision.report import ProvisionReport
from p2pdiloco_daemon.status import view, whole_run
from p2pdiloco_daemon.status.diagnosis import Facts, diagnose
from p2pdiloco_daemon.storage.node_directory import NodeDirectory


class StatusProvider:
    """Serves a minimal status while the node starts, and the reporter's afterwards."""

    def __init__(
        self,
        node_dir: NodeDirectory,
        peer_id: str,
        started: float,
        traffic: Traffic,
        is_observer: bool = False,
    ) -> None:
        self._node_dir = node_dir
        self._traffic = traffic
        self._is_observer = is_observer
        self.started = started
        self.sentence = "Starting."
        self.peer_id = peer_id
        self.page_url: str | None = None
        self.reporter: Reporter | None = None
        self.network: NetworkReport | None = None
        self.no_spec: str | None = None
        """Why no peer has given the run's spec."""
        self.run_name = ""
        self.node_name = peer_id[-8:]
        self.provision = ProvisionReport()

    def read(self) -> view.Status:
        provision = self.provision
        facts = Facts(
            directory=str(self._node_dir.directory.absolute()),
            starting=self.sentence,
            no_spec=self.no_spec,
            stage=provision.stage,
            file_problem=provision.files.problem,
            is_receiving=provision.is_receiving,
        )
        return replace(
            self.reporter.status(facts) if self.reporter else self._starting(facts),
            directory=facts.directory,
            files=provision.files,
            progress=provision.progress(),
        )

    def doing(self) -> str:
        """The page's sentence, with the advice on its problems and how far the work is."""
        status = self.read()
        advice = [each.advice for each in status.findings if each.cause.is_problem and each.advice]
        return " ".join([status.sentence, *advice, *(f"{bar.words}." for bar in status.progress)])

    def _starting(self, facts: Facts) -> view.Status:
        diagnosis = diagnose(with_network(facts, self.network) if self.network else facts)
        return view.Status(
            protocol_version=PROTOCOL_VERSION,
            app_version=version("p2pdiloco"),
            peer_id=self.peer_id,
            node_name=self.node_name,
            run=view.Run(id=self._node_dir.run_id, name=self.run_name),
            state=diagnosis.state,
            sentence=diagnosis.sentence,
            findings=diagnosis.findings,
            uptime_s=asyncio.get_running_loop().time() - self.started,
            page_url=self.page_url,
            overview=whole_run.Overview() if self._is_observer else None,
            traffic=traffic_status(self._traffic),
        )
