"""Sets up a daemon's log: ours at INFO, the libraries' at WARNING, to stderr."""

import logging
import sys

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from p2pdiloco_daemon.system.processes.command import WarningEvents

OURS = ("p2pdiloco", "p2pdiloco_daemon", "p2pdiloco_bootstrap")
_WARNING_EVENTS = WarningEvents()


class _CurrentStderr:
    """Looks `sys.stderr` up for each line: a progress bar replaces it to keep lines above it."""

    def write(self, text: str) -> None:
        sys.stderr.write(text)
        sys.stderr.flush()


def configure_logging() -> None:
    logging.basicConfig(
        format="%(asctime)s %(levelname)s %(message)s",
        datefmt="%H:%M:%S",
        level=logging.WARNING,
        stream=_CurrentStderr(),
    )
    logging.getLogger().addHandler(_WARNING_EVENTS)
    logging.getLogger("aiohttp.server").addFilter(drop_malformed_requests)
    for name in OURS:
        logging.getLogger(name).setLevel(logging.INFO)


def drop_malformed_requests(record: logging.LogRecord) -> bool:
    """Drops the record of a request that is no HTTP, cannot be decoded, or whose sender went
    before all of it had come: whoever can send it could fill the log with tracebacks."""
    error = record.exc_info[1] if record.exc_info else None
    strange = (HttpProcessingError, web.RequestPayloadError, ConnectionResetError)
    return not isinstance(error, strange)
