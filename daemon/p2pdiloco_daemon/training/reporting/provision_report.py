"""Reports the fetching of a run's files to the log, terminal and page."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from p2pdiloco.data.records import Progress
from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.status.findings import Cause
from p2pdiloco_daemon.system.disk import is_disk_full
from p2pdiloco_daemon.system.private_text import private
from p2pdiloco_daemon.system.progress import BYTE, Meter, showing
from p2pdiloco_daemon.system.terminal import ESSENTIAL, REPORTED_CAUSE

logger = logging.getLogger(__name__)


class ProvisionReport:
    """The state of provisioning, as the log, the terminal and the status page show it.

    It may name the member's own files, so none of its text is ever sent to a peer.
    """

    def __init__(self) -> None:
        self.files = view.Files()
        self.scored_on: str | None = None
        """The `held_out.scored_on` of the member's own data, once that is prepared."""
        self.lacks_room = False
        """Whether a full disk is the cause of the problem in `files`."""
        self.error_type: type[Exception] | None = None
        """The type of the error behind the problem in `files`."""
        self.stage: tuple[Cause, str] | None = None
        """The cause and headline of the current stage of provisioning, if one is under way."""
        self._meters: dict[Meter, bool] = {}
        """The meter of each job under way, and whether its bytes come over the network."""

    @property
    def is_receiving(self) -> bool:
        """Whether any file or state is arriving over the network now."""
        return any(is_transfer and m.per_s for m, is_transfer in self._meters.items())

    @property
    def download(self) -> Meter | None:
        """The meter of the oldest transfer that is under way."""
        return next((meter for meter, is_transfer in self._meters.items() if is_transfer), None)

    @contextmanager
    def in_stage(self, cause: Cause, headline: str) -> Iterator[None]:
        """Sets the current stage for the duration of the block."""
        self.stage = cause, headline
        try:
            yield
        finally:
            self.stage = None

    @contextmanager
    def working(self, what: str, is_transfer: bool = False) -> Iterator[Progress]:
        """Shows a progress bar in the terminal and on the page, as long as the block lasts."""
        meter = Meter(what)
        self._meters[meter] = is_transfer
        try:
            with showing(meter) as progress:
                yield progress
        finally:
            del self._meters[meter]

    def progress(self) -> list[view.Progress]:
        return list(map(progress_of, self._meters))

    def set_problem(self, problem: str | None, cause: Exception | None = None) -> None:
        """Sets the problem that holds up provisioning, or clears it. A new problem is logged."""
        self.lacks_room = is_disk_full(cause)
        self.error_type = type(cause) if cause else None
        if problem and problem != self.files.problem:
            logger.warning("%s", problem, extra={REPORTED_CAUSE: Cause.FILE_UNAVAILABLE.name})
        self.files = replace(self.files, problem=problem)

    def set_data_source(self, source: str) -> None:
        logger.info("data: %s", source)
        self.files = replace(self.files, data_source=source)

    def add_data_note(self, line: str) -> None:
        logger.info("%s", private(line), extra=ESSENTIAL)
        self.files = replace(self.files, data_notes=(*self.files.data_notes, line))

    def set_base_source(self, source: str) -> None:
        if source != self.files.base_source:
            logger.info("base model: %s", source)
        self.files = replace(self.files, base_source=source)

    def set_shards(self, num_held: int, num_total: int) -> None:
        self.files = replace(self.files, shards_held=num_held, shards_total=num_total)


def progress_of(meter: Meter) -> view.Progress:
    """Returns a meter as the status shows it."""
    is_bytes = meter.unit == BYTE
    return view.snapshot(
        view.Progress,
        meter,
        done_bytes=meter.done if is_bytes else 0,
        total_bytes=meter.total if is_bytes else None,
        bytes_per_s=meter.per_s if is_bytes else None,
        words=str(meter),
    )
