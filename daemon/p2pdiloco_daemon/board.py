"""The status of a node from its first second on, before most of its parts exist."""

import asyncio
from dataclasses import replace
from importlib.metadata import version

from p2pdiloco.protocol.wire import PROTOCOL_VERSION
from p2pdiloco_bootstrap.serving import Traffic
from p2pdiloco_daemon.provision.report import ProvisionReport
from p2pdiloco_daemon.report import Reporter, traffic_status
from p2pdiloco_daemon.status import view, whole_run
from p2pdiloco_daemon.storage.node_directory import NodeDirectory


class StatusBoard:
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
        self.run_name = ""
        self.provision = ProvisionReport()

    def read(self) -> view.Status:
        status = self.reporter.status() if self.reporter else self._starting()
        return replace(status, files=self.provision.files, progress=self.provision.progress())

    def doing(self) -> str:
        """The page's sentence, with what is being fetched or is in the way."""
        status = self.read()
        bars = (f"{bar.words}." for bar in status.progress)
        return " ".join(filter(None, [status.sentence, self.provision.files.problem, *bars]))

    def _starting(self) -> view.Status:
        return view.Status(
            protocol_version=PROTOCOL_VERSION,
            app_version=version("p2pdiloco"),
            peer_id=self.peer_id,
            node_name=self.peer_id[-8:],
            run=view.Run(id=self._node_dir.run_id, name=self.run_name),
            state=view.NodeState.STARTING,
            sentence=self.sentence,
            uptime_s=asyncio.get_running_loop().time() - self.started,
            page_url=self.page_url,
            overview=whole_run.Overview() if self._is_observer else None,
            traffic=traffic_status(self._traffic),
        )
