"""What pause, resume, leave and limits do to a node's record, whether the node runs or not."""

from collections.abc import Mapping
from dataclasses import asdict, replace

from p2pdiloco.errors import UserError
from p2pdiloco.limits.decision import Situation, decide, paused, resumed
from p2pdiloco.limits.settings import TEXT_CHARS_MAX, Machine
from p2pdiloco.limits.times import read_pause_end
from p2pdiloco.limits.traffic import used_bytes
from p2pdiloco_daemon.limits.files import Record
from p2pdiloco_daemon.status.control import Control, LimitTexts, Pause


def after_request(
    record: Record,
    action: str,
    fields: Mapping[str, object],
    situation: Situation,
    machine: Machine,
) -> Record:
    """Raises UserError, in which case nothing has changed."""
    if action == "limits":
        limits = record.limits.changed(fields, machine)
        standing = record.standing
        if limits.hours != record.limits.hours:
            standing = replace(standing, early_for=None)
        if limits.runs_on_battery:
            standing = replace(standing, ignores_battery=False)
        return replace(record, limits=limits, standing=standing)
    if unknown := sorted(set(fields) - ({"until"} if action == "pause" else set())):
        raise UserError(f"{action} takes no field {unknown[0]!r:.40}")
    if action == "pause":
        return replace(record, standing=paused(record.standing, _until(fields, situation)))
    if action == "resume":
        return replace(record, standing=resumed(record.limits, record.standing, situation))
    assert action == "leave", action
    return record.left()


def control_of(record: Record, situation: Situation, threads: int) -> Control:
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
            return read_pause_end(text, situation.now, situation.zone)
    raise UserError('until must be a short text such as "2h" or "18:00", or null')
