"""`p2pdiloco runs`: lists the runs on this machine, as a table or as JSON."""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import PurePath
from typing import Annotated

from rich.filesize import decimal

from p2pdiloco.display import printable
from p2pdiloco_daemon.options.flags import Options
from p2pdiloco_daemon.options.shared import JSON
from p2pdiloco_daemon.storage.local_runs import Need
from p2pdiloco_daemon.workflows.runs.overview import SHORT_NAMES, RunOverview, Score, overviews

ITEMS_MAX = 3
CHARS_MAX = 28
"""The most files or settings in a cell, and the longest of them. `--json` has all in full."""


@dataclass(frozen=True, kw_only=True)
class RunsOptions(Options):
    json: Annotated[bool, JSON] = False


def run(options: RunsOptions) -> int:
    """Lists the runs that this machine has started or joined, the newest last.

    It shows the settings in which they differ, their scores, the space that `p2pdiloco remove`
    would free, and where their models were exported to. Every command takes the names shown here.

    Example: p2pdiloco runs
    """
    runs = overviews()
    if options.json:
        print(json.dumps([_document(each) for each in runs]))
    elif runs:
        print("\n".join(_table([_row(each) for each in runs])))
    else:
        print(
            "this machine has no runs; `p2pdiloco train` starts one, and `p2pdiloco join` joins one"
        )
    return 0


def _document(overview: RunOverview) -> dict[str, object]:
    run = overview.run
    return {
        "name": run.label,
        "id": run.id,
        "role": "owner" if run.peer(Need.BOOTSTRAP_PEER) else "member",
        "started_at": overview.started_at.isoformat(timespec="seconds"),
        "model": overview.model,
        "data": overview.data,
        "settings": overview.settings,
        "score": asdict(overview.score) if overview.score else None,
        "state": overview.state,
        "is_running": overview.is_running,
        "num_bytes": overview.num_bytes,
        "folders": [each.place for each in overview.exports if each.folder],
        "ollama": [each.place for each in overview.exports if each.ollama_id],
        "file": str(run.spec_file) if run.spec_file else None,
        "directories": [str(peer.directory) for peer in run.peers],
    }


def _row(overview: RunOverview) -> dict[str, str]:
    settings = [
        f"{SHORT_NAMES.get(key, key)}={_value(overview.settings[key])}" for key in overview.unusual
    ]
    is_still_up = overview.is_running and overview.state == "finished"
    places = [each.words for each in overview.exports]
    return {
        "NAME": overview.run.label,
        "STARTED": f"{overview.started_at:%Y-%m-%d %H:%M}",
        "MODEL": _cut(_model_name(overview.model or "")),
        "DATA": _few([_cut(PurePath(each).name or each) for each in overview.data]),
        "SETTINGS": _few(settings),
        "SCORE": _score(overview.score) if overview.score else "",
        "STATE": "finished, still up" if is_still_up else overview.state,
        "SIZE": decimal(overview.num_bytes),
        "RESULT": _few(places, ", ") or ("not exported" if overview.state == "finished" else ""),
    }


def _table(rows: Sequence[dict[str, str]]) -> list[str]:
    """Returns the heading and the rows in aligned columns, without those that are empty."""
    headings = [heading for heading in rows[0] if any(row[heading] for row in rows)]
    cells = [headings, *([printable(row[each]) or "-" for each in headings] for row in rows)]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return ["  ".join(map(str.ljust, row, widths, strict=True)).rstrip() for row in cells]


def _score(score: Score) -> str:
    words = f"{score.measure.removeprefix('held-out ')} {score.after:.3f}"
    return words if score.accuracy is None else f"{words}, {score.accuracy:.1%} right"


def _model_name(model: str) -> str:
    """Returns the last part of a path or a hub name, or two if that is an adapter's base."""
    parts = PurePath(model).parts
    return "/".join(parts[-2:] if parts[-1:] == ("base",) else parts[-1:])


def _value(value: object) -> str:
    if isinstance(value, float):
        return f"{value:g}"
    return _cut(value if isinstance(value, str) else json.dumps(value, separators=(",", ":")))


def _few(items: Sequence[str], separator: str = " ") -> str:
    more = [f"+{len(items) - ITEMS_MAX}"] if len(items) > ITEMS_MAX else []
    return separator.join([*items[:ITEMS_MAX], *more])


def _cut(text: str) -> str:
    return text if len(text) <= CHARS_MAX else f"{text[: CHARS_MAX - 3]}..."
