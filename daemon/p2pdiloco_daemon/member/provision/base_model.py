"""Fetches an adapter's frozen base from a local folder, the hub's cache, the hub, or peers."""

import asyncio
from pathlib import Path

from rich.filesize import decimal

from p2pdiloco.display import rough_duration
from p2pdiloco.errors import UserError
from p2pdiloco.spec import RunFile
from p2pdiloco.spec.genesis import BaseFiles
from p2pdiloco_bootstrap.libp2p.traffic.throttle import Throttle
from p2pdiloco_daemon.member.provision.hub_files import HubFetcher, is_weights, matching, name_of
from p2pdiloco_daemon.member.provision.peers import RELAYED_BASE_BYTES_MAX, PeerFetcher
from p2pdiloco_daemon.member.provision.store import FileStore
from p2pdiloco_daemon.training.reporting.provision_report import ProvisionReport

HOME_UPLINK_MBIT_S = 20
"""The uplink that is assumed of a peer, to estimate a download that has not begun."""

_NO_HUB = "the run names no repository on the hub"


class BaseFetcher:
    """Fetches the files of the base model.

    The status page names the source of the weights. The small files may come from another source.
    """

    def __init__(
        self,
        base: BaseFiles,
        store: FileStore,
        peers: PeerFetcher,
        report: ProvisionReport,
        throttle: Throttle,
    ) -> None:
        self._files = sorted(base.files, key=lambda file: not is_weights(file))
        self._hub = HubFetcher(base.hub, store, report, throttle) if base.hub else None
        self._store = store
        self._peers = peers
        self._report = report

    async def take_from(self, folder: Path) -> None:
        """Links or copies the files of `join --base`. Raises UserError if the weights differ."""
        for file in self._store.missing(self._files):
            named = folder / name_of(file)
            others = await asyncio.to_thread(matching, folder, f"*{named.suffix}")
            candidates = dict.fromkeys([named, *others])
            if await self._store.adopt(file, candidates):
                self._report_source(file, f"from {folder}")
            elif is_weights(file):
                fault = "differs from" if named in others else "is missing; it is"
                raise UserError(
                    f"--base: {named} {fault} the file that this run adapts ({file.num_bytes:,} "
                    f"bytes, SHA-256 {file.sha256}); name the folder of that checkpoint, or leave "
                    "out --base to download it"
                )

    async def fetch(self) -> None:
        """Fetches the missing files from the hub, or else from peers.

        Raises the same errors as `PeerFetcher.fetch`.
        """
        missing = self._store.missing(self._files)
        for file in missing:
            obstacle = await self._hub.fetch(file) if self._hub else _NO_HUB
            if obstacle:
                if self._hub and self._hub.is_gated:
                    missing_bytes = sum(each.num_bytes for each in missing)
                    obstacle += f". {_why_log_in(missing_bytes)}"
                self._report_source(file, f"from peers, because {obstacle}")
                await self._peers.fetch(file)
        if self._files and self._report.files.base_source is None:
            self._report.set_base_source("already in this node's directory")

    def _report_source(self, file: RunFile, source: str) -> None:
        """Reports the source of the base model, if this file holds weights."""
        if is_weights(file):
            self._report.set_base_source(source)


def bulk_files(base: BaseFiles) -> list[RunFile]:
    """Returns the files that must not pass a free relay: the weights of a large base model."""
    weights = list(filter(is_weights, base.files))
    is_large = sum(file.num_bytes for file in weights) > RELAYED_BASE_BYTES_MAX
    return weights if is_large else []


def _why_log_in(num_bytes: int) -> str:
    """Explains how long peers would take, for a user whom a gated repository has refused."""
    wait = rough_duration(8e-6 * num_bytes / HOME_UPLINK_MBIT_S)
    return (
        f"A peer with an uplink of {HOME_UPLINK_MBIT_S} Mbit/s needs {wait} for the "
        f"{decimal(num_bytes)}. The hub is usually faster, and is asked again for each file"
    )
