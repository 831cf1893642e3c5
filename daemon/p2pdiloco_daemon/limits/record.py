"""A node's record of its pause and limits: its files, and the requests that change it.

The requests are pause, resume, leave and limits. Calls that take a directory block, and only the
holder of its lock writes these files:

DIR/node-control.json   the limits, the pause, the node's name, and whether it has left
DIR/node-traffic.json   the bytes sent and received on each of the last days
"""

import json
import logging
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from datetime import date
from pathlib import Path
from typing import Annotated, Literal

from pydantic import (
    ConfigDict,
    NonNegativeInt,
    PlainSerializer,
    PlainValidator,
    TypeAdapter,
    ValidationError,
    with_config,
)

from p2pdiloco.errors import UserError
from p2pdiloco.limits.amounts import Usage, used_bytes
from p2pdiloco.limits.decision import PauseState, Situation, decide, lapsed, paused, resumed
from p2pdiloco.limits.settings import NAMES, TEXT_CHARS_MAX, Limits, Machine, spare_threads
from p2pdiloco.limits.times import read_instant
from p2pdiloco.protocol.names import shown_name
from p2pdiloco_daemon.limits.obstacles import FailedStart
from p2pdiloco_daemon.status.control import Control, LimitTexts, Pause
from p2pdiloco_daemon.storage.files import lock_directory, write_whole
from p2pdiloco_daemon.storage.layout import CONTROL_FILE, is_undelivered
from p2pdiloco_daemon.system.sensors import is_on_battery, this_machine

logger = logging.getLogger(__name__)


TRAFFIC_FILE = "node-traffic.json"

_INSTANT_MAX = 1e11
"""The year 5138; `datetime` ends in 9999."""


def _read_limits(texts: object) -> Limits:
    """Reads the limits by their names. One that is not named is not set."""
    if not isinstance(texts, dict):
        raise ValueError(f"expected {', '.join(NAMES)}")
    try:
        return Limits().changed(texts)
    except UserError as error:
        raise ValueError(str(error)) from error


@with_config(ConfigDict(extra="forbid"))
@dataclass(frozen=True, slots=True)
class Record:
    """The user's settings for a node. No field has a default, so a missing field is an error."""

    limits: Annotated[Limits, PlainValidator(_read_limits), PlainSerializer(Limits.texts)]
    standing: PauseState
    """The user's manual pause and overrides of the limits, which stand until undone or expired."""
    name: str | None
    """None if the node never had a name, and empty if its user has cleared it."""
    ended: Literal["left", "finished"] | None
    """Why the node must not be started again until the user joins, or None."""

    def __post_init__(self) -> None:
        if not 0 <= (self.standing.paused_until or 0) < _INSTANT_MAX:
            raise ValueError("the end of the pause is not a time")
        # `shown_name` changes any name that is not valid. Its peer id is irrelevant here.
        if self.name is not None and shown_name("", self.name) != self.name:
            raise ValueError("the name is not valid")

    def left(self) -> Record:
        """Returns this record after the user has left the run, which also ends any pause."""
        return replace(self, standing=PauseState(), ended="left")


NEW_RECORD = Record(Limits(), PauseState(), None, None)
_RECORD = TypeAdapter(Record)
_USAGE = TypeAdapter(dict[date, NonNegativeInt])


@dataclass(frozen=True, slots=True)
class SetAside:
    """Why `join --follow` does not take part in a run, and from when on it would again."""

    reason: str
    retry_at: float | None
    """The time in Unix seconds, or None if the user must act first."""


@dataclass(slots=True)
class ControlState:
    """A controller's whole state.

    A node that pauses replaces its process by exec. The new process gets this state directly, so
    the state survives even if it could not be saved.
    """

    record: Record = NEW_RECORD
    usage: dict[date, int] = field(default_factory=dict)
    is_record_saved: bool = True
    is_usage_saved: bool = True
    is_on_battery: bool | None = None
    """Whether the machine runs on battery. It is None if no limit depends on that."""
    use_min_memory: bool = False
    """Whether the learner uses as little memory as it can, because it broke the memory limit."""
    failed_start: FailedStart | None = None
    is_told_of_sleep: bool = False
    """Whether the node has said that it cannot keep this machine awake."""
    set_aside: dict[str, SetAside] = field(default_factory=dict)
    """The runs that `join --follow` has set aside, by the ids of their memberships."""
    asked_for_result: tuple[str, ...] = ()
    """The runs to which it has returned for a missing result, since they were last offline."""


def load_kept(directory: Path) -> ControlState:
    """Loads the saved record and traffic count. Raises UserError if damage affects a limit."""
    record = load_record(directory)
    try:
        return ControlState(record, load_usage(directory / TRAFFIC_FILE))
    except UserError as error:
        if record.limits.traffic:
            raise
        # The advice after the message's last semicolon is cut off, as the user need not act.
        logger.warning("the traffic is counted from zero: %s", str(error).rpartition(";")[0])
        return ControlState(record)


def load_usage(path: Path) -> dict[date, int]:
    """Returns a traffic count, which is empty without a file. Raises UserError if it is damaged."""
    return _load(path, _USAGE, "remove it, and the traffic is counted from zero") or {}


def load_record(directory: Path) -> Record:
    """Returns the node's record, or a new one if it has none. Raises UserError if it is damaged."""
    advice = "it holds this node's limits and pause, so remove it and set those again"
    return _load(directory / CONTROL_FILE, _RECORD, advice) or NEW_RECORD


def why_ended(directory: Path, follows: bool = False) -> Literal["left", "finished"] | None:
    """Returns why the service must not start the node, or None if it may.

    A finished node is still started if it has not delivered the final model yet, or if it `follows`
    the owner to the next run.
    """
    ended = load_record(directory).ended
    return None if ended == "finished" and (follows or is_undelivered(directory)) else ended


def save_record(directory: Path, record: Record) -> None:
    """Writes the node's record. Raises StoreError if that fails."""
    write_whole(directory / CONTROL_FILE, _RECORD.dump_json(record, indent=1), ())


def save_usage(directory: Path, usage: Usage) -> None:
    """Writes the traffic count. Raises StoreError if that fails."""
    days = {day.isoformat(): num_bytes for day, num_bytes in usage.items()}
    write_whole(directory / TRAFFIC_FILE, json.dumps(days, indent=1).encode(), ())


def after_request(
    record: Record,
    action: str,
    fields: Mapping[str, object],
    situation: Situation,
    machine: Machine,
) -> Record:
    """Returns the record after a user's request. Raises UserError if the request is invalid."""
    if action == "limits":
        limits = record.limits.changed(fields, machine)
        pause_state = record.standing
        if limits.hours != record.limits.hours:
            pause_state = replace(pause_state, early_for=None)
        if limits.runs_on_battery:
            pause_state = replace(pause_state, ignores_battery=False)
        return replace(record, limits=limits, standing=pause_state)
    allowed = {"until"} if action == "pause" else set()
    unknown = sorted(set(fields) - allowed)
    if unknown:
        raise UserError(f"{action} takes no field {unknown[0]!r:.40}")
    if action == "pause":
        return replace(record, standing=paused(record.standing, _until(fields, situation)))
    if action == "resume":
        return replace(record, standing=resumed(record.limits, record.standing, situation))
    assert action == "leave", action
    return record.left()


def record_at_start(record: Record, limits: Mapping[str, str], machine: Machine) -> Record:
    """Returns the record with the limits of the command that starts the node. Raises UserError.

    The record forgets that the node had left or finished, and how much memory it was found to need.
    """
    record = after_request(record, "limits", limits, Situation(now=time.time()), machine)
    return replace(record, standing=replace(record.standing, needed_bytes=0), ended=None)


def store_request(directory: Path, action: str, fields: Mapping[str, object]) -> Control:
    """Applies a request to a stopped node. Raises DirectoryInUseError if the node is running."""
    with lock_directory(directory):
        state = load_kept(directory)
        machine = this_machine()
        now = Situation(now=time.time(), is_on_battery=bool(is_on_battery()), usage=state.usage)
        record = replace(state.record, standing=lapsed(state.record.standing, now))
        record = after_request(record, action, fields, now, machine)
        if record != state.record:
            save_record(directory, record)
        threads = record.limits.threads or spare_threads(machine.num_cores)
        return control_of(replace(record, ended=None), now, threads)  # as at its next start


def control_of(record: Record, situation: Situation, threads: int) -> Control:
    """Returns the pause, the limits and the traffic as the status shows them."""
    limits = record.limits
    pause = None if record.ended == "left" else decide(limits, record.standing, situation)
    period = limits.traffic.period if limits.traffic else "day"
    return Control(
        pause=Pause(**asdict(pause)) if pause else None,
        limits=LimitTexts(**limits.texts()),
        threads=threads,
        traffic_bytes=used_bytes(situation.usage, situation.today, period),
    )


def _until(fields: Mapping[str, object], situation: Situation) -> float | None:
    match fields.get("until"):
        case None:
            return None
        case str(text) if len(text) <= TEXT_CHARS_MAX:
            return read_instant(text, situation.now, situation.zone)
    raise UserError('until must be a short text such as "2h" or "18:00", or null')


def _load[T](path: Path, adapter: TypeAdapter[T], advice: str) -> T | None:
    try:
        return adapter.validate_json(path.read_bytes())
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError as error:
        raise UserError(f"{path} cannot be read ({error.strerror}); make it readable") from error
    except ValidationError as error:
        raise UserError(f"{path} is damaged ({error.errors()[0]['msg']}); {advice}") from error
