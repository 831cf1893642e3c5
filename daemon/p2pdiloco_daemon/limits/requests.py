"""Applies pause, resume, leave and limit requests to a node's record."""

import time
from collections.abc import Mapping
from dataclasses import asdict, replace
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco.limits.decision import Situation, decide, lapsed, paused, resumed
from p2pdiloco.limits.settings import TEXT_CHARS_MAX, Machine, spare_threads
from p2pdiloco.limits.times import read_instant
from p2pdiloco.limits.traffic import used_bytes
from p2pdiloco_daemon.limits.files import Record, load_kept, save_record
from p2pdiloco_daemon.status.control import Control, LimitTexts, Pause
from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.system.sensors import is_on_battery, this_machine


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
