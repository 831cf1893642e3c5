"""Gets a checkpoint's files from the hub's cache or the hub, with retries."""

import asyncio
from functools import partial
from math import inf
from pathlib import Path

from huggingface_hub import constants as hub_settings
from rich.filesize import decimal

from p2pdiloco.data.records import Progress
from p2pdiloco.errors import StoreError, UserError, advice_for_gated
from p2pdiloco.spec import HubSource, RunFile
from p2pdiloco_bootstrap.libp2p.traffic.throttle import Throttle
from p2pdiloco_daemon.member.provision.child_calls import (
    DOWNLOAD,
    ByteCount,
    DownloadRequest,
    Refusal,
)
from p2pdiloco_daemon.member.provision.store import FileStore
from p2pdiloco_daemon.system.processes.call import ChildFailed, Timeouts, call_in_child
from p2pdiloco_daemon.training.reporting.provision_report import ProvisionReport

HUB_ANSWER_S = 8.0
"""The time limit from the name lookup to the first byte, whatever the hub client's timeouts are."""

HUB_SILENCE_S = 20.0
"""The time without any progress after which a download that has begun counts as failed."""

HUB_PATIENCE_S = 330.0
"""How long a hub that has stopped sending is retried. Its rate limits last five minutes."""

UNREACHED_PATIENCE_S = 20.0
"""How long a hub that has never answered is retried. It may be unreachable from this network."""

HUB_RETRY_S = (2.0, 30.0)
"""The first and the longest pause between attempts. The pause doubles after each failure, and the
hub may ask for a longer one."""

HUB_PROGRESS_BYTES = 1 << 20
"""An attempt that brings at least this many bytes restarts the time limit for retries."""


class HubFetcher:
    """Fetches the files of one repository on the hub into the store.

    All files share one time limit for retries. Once it is used up, each file still gets one
    attempt.
    """

    def __init__(
        self, hub: HubSource, store: FileStore, report: ProvisionReport, throttle: Throttle
    ) -> None:
        self._hub = hub
        self._store = store
        self._report = report
        self._throttle = throttle
        self.is_gated = False
        """Whether the hub has refused this user."""
        self._now = asyncio.get_running_loop().time
        self._failing_since: float | None = None
        self._has_answered = False
        self._barred_until = -inf
        """The time at which the pause of the hub's last `Retry-After` ends."""
        self._differing: set[RunFile] = set()
        """The files whose download had a wrong digest. They are not downloaded again."""

    async def fetch(self, file: RunFile) -> str | None:
        """Fetches a file. Returns None on success, and otherwise the reason. Raises StoreError."""
        cached = await asyncio.to_thread(cached_paths, self._hub, file)
        if await self._store.adopt(file, cached):
            source = "from this machine's hub cache"
        else:
            obstacle = await self._download_and_verify(file)
            if obstacle:
                return obstacle
            source = "from the hub"
        if is_weights(file):
            self._report.set_base_source(f"{source} ({self._hub.repository})")
        return None

    async def _download_and_verify(self, file: RunFile) -> str | None:
        """Downloads a file into the store. Returns None on success, and otherwise the reason."""
        if hub_settings.HF_HUB_OFFLINE:
            return "HF_HUB_OFFLINE is set"
        if file not in self._differing:
            obstacle = await self._download(file)
            if obstacle:
                self._report.set_problem(None)
                return obstacle
            if await self._store.finish(file):
                return None
            self._differing.add(file)
        return f"{name_of(file)} of {self._hub.repository} on the hub differs from the run's"

    async def _download(self, file: RunFile) -> str | None:
        """Completes the partial file, with retries. Returns why it gave up, or None on success."""
        name = self._hub.repository
        first_pause_s, longest_s = HUB_RETRY_S
        pause_s = first_pause_s
        if self._now() < self._barred_until:
            return f"the hub has asked for a pause of {self._barred_until - self._now():.0f} s"
        while (offset := await self._store.resume_offset(file)) < file.num_bytes:
            refusal = await self._attempt(file, offset)
            if not refusal:
                self._failing_since = None
                break
            if await self._store.resume_offset(file) >= offset + HUB_PROGRESS_BYTES:
                self._failing_since = None
                pause_s = first_pause_s
            obstacle = f"the hub did not give {name} ({refusal.reason})"
            if refusal.status in (401, 403):
                self.is_gated = True
                return f"{obstacle}; {advice_for_gated(name)}"
            wait_s = max(pause_s, refusal.retry_after_s)
            self._has_answered |= refusal.status is not None
            left_s = 0.0 if refusal.is_final else self._patience_left_s()
            if refusal.is_final or left_s < wait_s:
                self._barred_until = self._now() + refusal.retry_after_s
                return obstacle
            self._report.set_problem(
                f"The hub did not give {name_of(file)} ({refusal.reason}). Next try in "
                f"{wait_s:.0f} s; peers are asked after {left_s:.0f} s, or at once if the node is "
                "started with HF_HUB_OFFLINE=1."
            )
            await asyncio.sleep(wait_s)
            pause_s = min(2 * pause_s, longest_s)
        return None

    def _patience_left_s(self) -> float:
        """Returns the time left for retries, counted from the first failure since any progress."""
        self._failing_since = self._failing_since or self._now()
        patience_s = HUB_PATIENCE_S if self._has_answered else UNREACHED_PATIENCE_S
        return self._failing_since + patience_s - self._now()

    async def _attempt(self, file: RunFile, offset: int) -> Refusal | None:
        """Makes one attempt to download the rest of a file. Raises StoreError on a full disk."""
        try:
            with self._report.working(f"Downloading {name_of(file)}", is_transfer=True) as progress:
                progress(offset, file.num_bytes)
                target = self._store.partial(file)
                on_bytes = partial(self._on_bytes, progress)
                refusal = await download(self._hub, file, target, self._throttle, on_bytes)
        except (UserError, ChildFailed) as error:
            return Refusal(str(error))
        if refusal and refusal.disk_errno:
            cause = OSError(refusal.disk_errno, refusal.reason)
            needs = f"it takes {decimal(file.num_bytes)}"
            raise StoreError(f"Cannot store {file.name}: {refusal.reason}; {needs}.") from cause
        return refusal

    def _on_bytes(self, progress: Progress, done_bytes: int, total_bytes: int | None) -> None:
        self._has_answered = True
        self._report.set_problem(None)
        progress(done_bytes, total_bytes)


async def download(
    hub: HubSource, file: RunFile, target: Path, throttle: Throttle, progress: Progress
) -> Refusal | None:
    """Appends the rest of the file to `target`, within the upload cap."""

    async def on_progress(count: ByteCount) -> None:
        progress(count.done, count.total)
        await throttle.download(count.new)

    request = DownloadRequest(hub, name_of(file), file.num_bytes, target)
    timeouts = Timeouts(first_progress_s=HUB_ANSWER_S, next_progress_s=HUB_SILENCE_S)
    return await call_in_child(DOWNLOAD, request, timeouts, on_progress=on_progress)


def name_of(file: RunFile) -> str:
    """Returns the name that a run's file has in the checkpoint."""
    return file.name.removeprefix("base/")


def is_weights(file: RunFile) -> bool:
    return file.name.endswith(".safetensors")


def matching(folder: Path, pattern: str) -> list[Path]:
    """Returns the files that match a glob pattern, or none if the folder cannot be read."""
    try:
        return sorted(folder.glob(pattern))
    except OSError:
        return []


def cached_paths(hub: HubSource, file: RunFile) -> list[Path]:
    """Returns the file's paths in all cached revisions of the repository.

    Revisions often share their weights, and the digest decides whether a path is the right file.
    """
    repository = Path(hub_settings.HF_HUB_CACHE, f"models--{hub.repository.replace('/', '--')}")
    return matching(repository, f"snapshots/*/{name_of(file)}")
