"""A node's limits, and their text form.

Commands, HTTP requests and the node's file of limits all give each limit as a text, under one of
the `NAMES`.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace

from p2pdiloco.bandwidth.upload_cap import UPLOAD_CAP_MIN
from p2pdiloco.errors import UserError
from p2pdiloco.limits.amounts import (
    Allowance,
    bytes_text,
    rate_text,
    read_allowance,
    read_bits_per_s,
    read_bytes,
    read_share,
)
from p2pdiloco.limits.times import Hours, read_hours

NAMES = ("upload", "memory", "threads", "hours", "traffic", "writes", "on_battery")
BOOTSTRAP_PEER_NAMES = ("upload", "traffic", "writes")
"""The limits that also apply to a bootstrap peer."""

UPLOAD_BITS_PER_S_MIN = round(8 * UPLOAD_CAP_MIN)
SIZE_BYTES_MIN = 1_000_000
"""The smallest size. A smaller one is assumed to have the wrong unit."""
WRITE_BYTES_PER_DAY_DEFAULT = 50_000_000_000
"""A consumer SSD of 1 TB is rated for about 600 TB of writes. This takes 3 % of that in a year."""
WRITE_BYTES_PER_DAY_MIN = 5_000_000_000
"""The lowest limit on writes.

Logs and counters, which ignore it, take about a twentieth of this.
"""
THREADS_MAX = 4096
TEXT_CHARS_MAX = 200

_NO_LIMIT = ("none", "unlimited", "off")
_YES_OR_NO = {
    **dict.fromkeys(("yes", "y", "true", "on", "none"), True),
    **dict.fromkeys(("no", "n", "false", "off", "never"), False),
}


@dataclass(frozen=True, slots=True)
class Machine:
    """The machine's totals, to which percentages refer."""

    memory_bytes: int
    num_cores: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """A node's limits. None means no limit."""

    upload_bits_per_s: int | None = None
    memory_bytes: int | None = None
    threads: int | None = None
    hours: Hours | None = None
    traffic: Allowance | None = None
    write_bytes_per_day: int | None = None
    """The limit on disk writes. Here None means the default budget."""
    runs_on_battery: bool = True

    @property
    def upload_bytes_per_s(self) -> float | None:
        return self.upload_bits_per_s and self.upload_bits_per_s / 8

    def texts(self) -> dict[str, str | None]:
        """Returns each limit as a text that `changed` reads back."""
        writes = self.write_bytes_per_day
        return {
            "upload": rate_text(self.upload_bits_per_s) if self.upload_bits_per_s else None,
            "memory": bytes_text(self.memory_bytes) if self.memory_bytes else None,
            "threads": str(self.threads) if self.threads else None,
            "hours": str(self.hours) if self.hours else None,
            "traffic": str(self.traffic) if self.traffic else None,
            "writes": f"{bytes_text(writes)}/day" if writes else None,
            "on_battery": None if self.runs_on_battery else "no",
        }

    def changed(self, texts: Mapping[str, object], machine: Machine | None = None) -> Limits:
        """Returns the limits with `texts` applied, where None or "none" lifts a limit.

        Raises UserError for an invalid text. The message begins with the name of the limit.
        """
        limits = self
        for name, value in texts.items():
            if name not in NAMES:
                raise UserError(f"{name!r:.40} is not a limit; expected {', '.join(NAMES)}")
            try:
                limits = _with_limit(limits, name, _text_of(value), machine)
            except UserError as error:
                raise UserError(f"{name}: {error}") from None
        return limits


def spare_threads(num_cores: int) -> int:
    """Returns the threads to train with, leaving a quarter of the cores and at least one free."""
    return max(1, num_cores - max(1, num_cores // 4))


def _text_of(value: object) -> str:
    text = "none" if value is None else " ".join(str(value).split())
    if not isinstance(value, str | int | None) or not 0 < len(text) <= TEXT_CHARS_MAX:
        raise UserError(f"expected a short text, or none to lift the limit, got {value!r:.40}")
    return text


def _with_limit(limits: Limits, name: str, text: str, machine: Machine | None) -> Limits:
    """Returns the limits with one of them set from its text."""
    lifts = text.lower() in _NO_LIMIT
    if text == "0" and name in ("upload", "memory", "traffic"):  # Other programs mean "no limit".
        raise UserError("0 can mean no limit or nothing at all; write none, or pause the node")
    match name:
        case "upload":
            return replace(limits, upload_bits_per_s=None if lifts else _read_upload(text))
        case "memory":
            return replace(limits, memory_bytes=None if lifts else _read_memory(text, machine))
        case "threads":
            return replace(limits, threads=None if lifts else _read_threads(text, machine))
        case "hours":
            return replace(limits, hours=None if lifts else read_hours(text))
        case "traffic":
            return replace(limits, traffic=None if lifts else _read_traffic(text))
        case "writes":
            return replace(limits, write_bytes_per_day=_read_writes(text))
    if text.lower() not in _YES_OR_NO:
        raise UserError(f"expected yes or no, got {text!r}")
    return replace(limits, runs_on_battery=_YES_OR_NO[text.lower()])


def _read_upload(text: str) -> int:
    rate = read_bits_per_s(text)
    if rate < UPLOAD_BITS_PER_S_MIN:
        raise UserError(
            f"expected at least {rate_text(UPLOAD_BITS_PER_S_MIN)}, of which heartbeats alone take "
            f"a quarter, got {rate_text(rate)}; to send nothing, pause the node"
        )
    return rate


def _read_memory(text: str, machine: Machine | None) -> int:
    share = read_share(text) if machine else None
    if machine and share:
        return max(1, int(share * machine.memory_bytes) // SIZE_BYTES_MIN) * SIZE_BYTES_MIN
    return _plausible(read_bytes(text), text)


def _read_traffic(text: str) -> Allowance:
    allowance = read_allowance(text)
    _plausible(allowance.num_bytes, text)
    return allowance


def _read_writes(text: str) -> int | None:
    """Parses the limit on writes. "unlimited" is refused, since the default budget would apply."""
    if text.lower() == "none":
        return None
    with suppress(UserError):
        allowance = read_allowance(text)
        if allowance.period == "day" and allowance.num_bytes >= WRITE_BYTES_PER_DAY_MIN:
            return allowance.num_bytes
    least = bytes_text(WRITE_BYTES_PER_DAY_MIN)
    raise UserError(f"expected {least}/day or more, or none for the default, got {text!r}")


def _plausible(num_bytes: int, text: str) -> int:
    if num_bytes < SIZE_BYTES_MIN:
        raise UserError(f"expected at least {bytes_text(SIZE_BYTES_MIN)}, got {text!r}")
    return num_bytes


def _read_threads(text: str, machine: Machine | None) -> int | None:
    if text.lower() == "auto":
        return None
    share = read_share(text) if machine else None
    if machine and share:
        return max(1, int(share * machine.num_cores))
    if not text.isdecimal() or int(text) < 1:
        raise UserError(f"expected a number of threads from 1, got {text!r}")
    if int(text) > THREADS_MAX:
        raise UserError(f"expected at most {THREADS_MAX} threads, got {text!r}")
    return int(text)
