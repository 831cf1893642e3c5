"""Gets the frozen base from a folder, the hub's cache, the hub, or peers."""

import asyncio
from functools import partial
from pathlib import Path

from huggingface_hub import constants as hub_settings
from rich.filesize import decimal

from p2pdiloco.data.records import Progress
from p2pdiloco.errors import StoreError, UserError
from p2pdiloco.spec import HubSource, RunFile, RunSpec
from p2pdiloco.spec.files import listed
from p2pdiloco_bootstrap.libp2p.throttle import Throttle
from p2pdiloco_daemon.provision.child_calls import DOWNLOAD, ByteCount, DownloadRequest
from p2pdiloco_daemon.provision.peers import PeerFetcher
from p2pdiloco_daemon.provision.report import ProvisionReport
from p2pdiloco_daemon.provision.store import FileStore
from p2pdiloco_daemon.status.diagnosis import is_disk_full
from p2pdiloco_daemon.system.processes.call import ChildFailed, Timeouts, call_in_child

HUB_ANSWER_S = 8.0
"""From the name lookup to the first byte, whatever the hub client's own timeouts are."""

HUB_SILENCE_S = 20.0

HUB_RESUME_BYTES = 1 << 20
"""A download that broke after at least this much is resumed: the hub is faster than peers."""


class BaseFetcher:
    """The page names the source of the weights; small files may come from another."""

    def __init__(
        self,
        spec: RunSpec,
        store: FileStore,
        peers: PeerFetcher,
        report: ProvisionReport,
        throttle: Throttle,
    ) -> None:
        self._files = sorted(listed(spec, "base/"), key=lambda file: not _is_weights(file))
        self._hub = spec.manifest.hub if spec.manifest else None
        self._store = store
        self._peers = peers
        self._report = report
        self._throttle = throttle
        self._differs_on_hub: set[RunFile] = set()

    async def take_from(self, folder: Path) -> None:
        """Links the files of `join --base`. UserError if its weights are not the run's."""
        for file in self._store.missing(self._files):
            named = folder / _name(file)
            others = await asyncio.to_thread(_glob, folder, f"*{named.suffix}")
            if await self._store.adopt(file, dict.fromkeys([named, *others])):
                self._tell(file, f"from {folder}")
            elif _is_weights(file):
                raise UserError(
                    f"--base: {named} {'differs from' if named in others else 'is missing; it is'} "
                    f"the file that this run adapts ({file.num_bytes:,} bytes, SHA-256 "
                    f"{file.sha256}); name the folder of that checkpoint, or leave out --base to "
                    "download it"
                )

    async def fetch(self) -> None:
        """Gets what is still missing; raises as `PeerFetcher.fetch` does."""
        hub = self._hub
        obstacle = "HF_HUB_OFFLINE is set" if hub_settings.HF_HUB_OFFLINE else None
        for file in self._store.missing(self._files):
            if hub is None:
                obstacle = "the run names no repository on the hub"
            elif await self._store.adopt(file, await asyncio.to_thread(_cached, hub, file)):
                self._tell(file, f"from this machine's hub cache ({hub.repository})")
            elif obstacle is None:
                obstacle = await self._download(hub, file)
            if not self._store.has(file):
                self._tell(file, f"from peers, because {obstacle}")
                await self._peers.fetch(file)
        if self._files and self._report.files.base_source is None:
            self._report.set_base_source("already in this node's directory")

    async def _download(self, hub: HubSource, file: RunFile) -> str | None:
        """Returns why the hub did not give the file, or None if it did."""
        what, target = f"Downloading {_name(file)}", self._store.partial(file)
        if file not in self._differs_on_hub:
            while (offset := await self._store.resume_offset(file)) < file.num_bytes:
                try:
                    with self._report.working(what, is_transfer=True) as progress:
                        progress(offset, file.num_bytes)
                        on_bytes = partial(self._on_bytes, progress)
                        await download(hub, file, target, self._throttle, on_bytes)
                except (UserError, ChildFailed) as error:
                    if is_disk_full(str(error)):
                        needs = f"it takes {decimal(file.num_bytes)}"
                        raise StoreError(f"Cannot store {file.name}: {error}; {needs}.") from error
                    if await self._store.resume_offset(file) < offset + HUB_RESUME_BYTES:
                        return f"the hub did not give {hub.repository} ({error})"
            if await self._store.finish(file):
                self._tell(file, f"from the hub ({hub.repository})")
                return None
            self._differs_on_hub.add(file)
        return f"{_name(file)} of {hub.repository} on the hub differs from the run's"

    def _on_bytes(self, progress: Progress, done_bytes: int, total_bytes: int | None) -> None:
        self._report.set_problem(None)
        progress(done_bytes, total_bytes)

    def _tell(self, file: RunFile, source: str) -> None:
        if _is_weights(file):
            self._report.set_base_source(source)


async def download(
    hub: HubSource, file: RunFile, target: Path, throttle: Throttle, progress: Progress
) -> None:
    """Appends the rest of the file to `target`, within the upload cap."""

    async def on_progress(count: ByteCount) -> None:
        progress(count.done, count.total)
        await throttle.download(count.new)

    request = DownloadRequest(hub, _name(file), file.num_bytes, target)
    timeouts = Timeouts(first_progress_s=HUB_ANSWER_S, next_progress_s=HUB_SILENCE_S)
    await call_in_child(DOWNLOAD, request, timeouts, on_progress=on_progress)


def _cached(hub: HubSource, file: RunFile) -> list[Path]:
    """The file in every cached revision: the digest decides, and revisions often share weights."""
    repository = Path(hub_settings.HF_HUB_CACHE, f"models--{hub.repository.replace('/', '--')}")
    return _glob(repository, f"snapshots/*/{_name(file)}")


def _glob(folder: Path, pattern: str) -> list[Path]:
    try:
        return sorted(folder.glob(pattern))
    except OSError:
        return []


def _name(file: RunFile) -> str:
    return file.name.removeprefix("base/")


def _is_weights(file: RunFile) -> bool:
    return file.name.endswith(".safetensors")
