"""Words for the page of `join --follow` on whom the machine follows."""

from contextlib import suppress
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.limits.record import load_record
from p2pdiloco_daemon.storage.followed_runs import FollowedRuns
from p2pdiloco_daemon.storage.local_runs import LocalPeer

RUNS_NAMED = 10
"""The most finished runs that the page names."""


def history_of(directory: Path, name: str | None) -> str:
    """Says whom this machine follows, and which of that owner's runs it has finished.

    This blocks.
    """
    paths = dict.fromkeys([*map(Path, FollowedRuns.read(directory).earlier), directory.absolute()])
    names = {path: LocalPeer.read(path).name for path in paths}
    finished = []
    for path, run_name in names.items():
        with suppress(UserError):  # The damage of an earlier node is not this one's concern.
            if run_name and load_record(path).ended == "finished":
                finished.append(run_name)
    first = next(filter(None, names.values()), None)
    who = f"the owner of the run {first}" if first else "the owner who has invited you"
    words = f"This machine follows {who}{f', as {name}' if name else ''}."
    if finished:
        more = f" and {len(finished) - RUNS_NAMED} more" if len(finished) > RUNS_NAMED else ""
        words += f" It has trained {', '.join(reversed(finished[-RUNS_NAMED:]))}{more}."
    return words
