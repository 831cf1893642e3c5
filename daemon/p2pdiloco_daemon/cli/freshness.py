"""Checks whether a directory holds the newest model of its run."""

import shlex
from contextlib import suppress
from pathlib import Path

from p2pdiloco_daemon.cli.directories import last_first_peer
from p2pdiloco_daemon.first_peer.members_file import read_members
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.storage.lock_probe import is_in_use
from p2pdiloco_daemon.storage.node_directory import JOIN_FILE, SPEC_FILE


def fresher(node: Path) -> Path:
    """Returns a stopped node's first peer if that has more merges, else the node."""
    first_peer = _first_peer_of(node)
    is_ahead = first_peer and not is_in_use(node) and _num_merges(first_peer) > _num_merges(node)
    return first_peer if first_peer and is_ahead else node


def why_not_final(source: Path) -> str | None:
    """Says where a newer model than that in `source` is, or may be."""
    if (other := fresher(source)) != source:
        more = plural(_num_merges(other) - _num_merges(source), "more merge")
        return f"the run's first peer has {more}; export with --from {shlex.quote(str(other))}"
    first_peer = _first_peer_of(source)
    known = read_members(first_peer) if first_peer else None
    if (
        not (first_peer and known)
        or known.is_finished
        or (source != first_peer and is_in_use(source))
    ):
        return None
    if not (num := sum(member.is_alive for member in known.members)):
        return None
    if is_in_use(first_peer):
        return f"the run goes on with {plural(num, 'member')}; export again once they have ended"
    if _num_merges(source) > _num_merges(first_peer):
        return None
    return (
        f"the run went on with {plural(num, 'member')} when its first peer stopped; to fetch what "
        "they have learnt since, start `p2pdiloco bootstrap` again while one of them is running, "
        "or ask one for an export"
    )


def _first_peer_of(directory: Path) -> Path | None:
    if not (directory / JOIN_FILE).exists():
        return directory
    first_peer = last_first_peer()
    with suppress(OSError):
        if first_peer and len({(d / SPEC_FILE).read_bytes() for d in (directory, first_peer)}) == 1:
            return first_peer
    return None


def _num_merges(directory: Path) -> int:
    """Sums the fragments' newest versions, which are the names of the store's files."""
    return sum(
        max((int(path.stem) for path in folder.glob("*") if _is_state(path)), default=0)
        for folder in directory.glob("fragments/[0-9]*")
    )


def _is_state(path: Path) -> bool:
    return path.suffix in (".snapshot", ".merge") and path.stem.isdecimal()
