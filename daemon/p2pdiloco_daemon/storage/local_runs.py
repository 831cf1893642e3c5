"""Finds the runs on this machine, and chooses the one that a command refers to.

Nodes and bootstrap peers are found by their directories, whether they run or not. The candidates
are the runs that have the kind of peer that the command needs, and that match `--run`.

A command takes the only candidate, or else the only running one, or the one started last if none is
running. If several are running, the command's `Purpose` decides.

A run's *label* is the name by which every command shows and takes it. That is its name, followed by
the start of its id if another run here has the same name.

This module reads the directories without importing a node's libraries, and verifies nothing. The
code that opens a directory does the verifying.
"""

import json
import os
import re
import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import cached_property
from pathlib import Path

import msgpack

from p2pdiloco.display import printable
from p2pdiloco.errors import UserError
from p2pdiloco.run_id import named_membership_id
from p2pdiloco.run_id import run_id as id_of_run
from p2pdiloco_daemon.storage.directories import keep_private, known_directories, last_node
from p2pdiloco_daemon.storage.layout import (
    JOIN_FILE,
    LEARNER_OPTIONS_FILE,
    OPTIONS_FILE,
    REMOVED_FILE,
    REMOVING_FILE,
    SPEC_FILE,
    is_in_use,
)

ID_DIGITS = 8
"""How many digits of a run's id are shown."""
ID_DIGITS_MIN = 4
"""The fewest digits that name a run to `named_run`, so that a slip does not match by chance."""
OTHERS_NAMED = 5
"""The most other runs that a command mentions, since more would bury its own output.

A `--run` that matches nothing lists all of them.
"""

DAMAGE = (OSError, ValueError, KeyError, TypeError, RecursionError, msgpack.UnpackException)
"""The exceptions that reading a missing or damaged file can raise."""


OWN_DATA_NAME = "own-data"
"""The name of a run whose file is named after private data. Members and the model card get it."""
OWNER_FILE = "first-peer/owner.json"
"""The file in which a bootstrap peer notes the owner's key, which is named like the spec file."""


class Need(Enum):
    """The peer that a command needs on this machine."""

    NODE = "member's node"
    LEARNER = "node"
    """A node that trains, which is a member's, or the owner's after `train`."""
    BOOTSTRAP_PEER = "bootstrap peer"
    ANY = "node or bootstrap peer"


class Purpose(Enum):
    """What a command does with a run, which decides what happens if several runs are running.

    Except with START, the user is asked if there is a terminal. The values below say what happens
    otherwise.
    """

    CHANGE = auto()
    """The command changes the run, so it refuses to guess."""
    READ = auto()
    """The command takes the run started last, preferring one whose node is running.

    Reading the wrong run does no harm, and a program that reads cannot be asked.
    """
    START = auto()
    """The command starts a peer. It never asks, and takes the run that was joined last.

    Being running is no reason to choose a peer here, since a running peer cannot be started.
    """


class NoRunError(UserError):
    """This machine has no run with the kind of peer that the command needs."""


@dataclass(frozen=True)
class LocalPeer:
    """A node or a bootstrap peer on this machine.

    The ids and `name` are those of its run, and are empty if the directory does not have them yet.
    A node that has no spec yet has the id of its membership in place of a run's.
    """

    directory: Path
    is_node: bool
    membership_id: str
    run_id: str
    name: str
    started_at: float
    spec_name: str = SPEC_FILE
    """The name of the spec's file, which tells whether the run is removed, wholly or partly."""

    def __str__(self) -> str:
        suffix = "" if self.is_node else " (of `train`)"
        return printable(str(self.directory)) + suffix

    def meets(self, need: Need) -> bool:
        if need is Need.LEARNER:
            return self.is_node or os.path.exists(self.directory / LEARNER_OPTIONS_FILE)
        return need is Need.ANY or self.is_node == (need is Need.NODE)

    @classmethod
    def read(cls, directory: Path, started_at: float = 0.0) -> LocalPeer:
        """Reads the peer in a directory, and ignores files that are missing or damaged.

        The directory is closed to other accounts, in case it was copied or opened to them.
        """
        membership_id = ""
        run_id = ""
        name = ""
        spec_names = (REMOVING_FILE, SPEC_FILE, REMOVED_FILE)
        spec_name = next(
            (each for each in spec_names if os.path.exists(directory / each)), SPEC_FILE
        )
        with suppress(*DAMAGE):
            signed = msgpack.unpackb((directory / spec_name).read_bytes())
            spec = signed["spec"]
            signed_run_id = id_of_run(spec, signed["owner"])
            name = str(json.loads(spec)["name"])
            membership_id = named_membership_id(spec) or signed_run_id
            run_id = signed_run_id  # The id of a spec without a readable name is not used.
        with suppress(*DAMAGE):
            membership_id = str(json.loads((directory / JOIN_FILE).read_bytes())["run_id"])
        if membership_id:
            keep_private(directory)
        is_node = (directory / JOIN_FILE).exists()
        run_id = run_id or membership_id
        return cls(directory, is_node, membership_id, run_id, name, started_at, spec_name)

    @property
    def is_removed(self) -> bool:
        return self.spec_name == REMOVED_FILE

    @property
    def is_partly_removed(self) -> bool:
        return self.spec_name == REMOVING_FILE

    @cached_property
    def is_running(self) -> bool:
        """Whether a process holds the directory's lock.

        The lock is probed only on demand, because a probe could make a starting peer fail.
        """
        return is_in_use(self.directory)


@dataclass(frozen=True)
class LocalRun:
    """A run, with its nodes and its bootstrap peer on this machine."""

    peers: tuple[LocalPeer, ...]
    """The run's peers. The one that the user named, or else the one started last, comes first."""
    note: str = ""
    """The text for the user on why this run was chosen, and which others there are."""
    has_namesake: bool = False
    """Whether another run on this machine has the same name."""

    def __str__(self) -> str:
        which = self.id[:ID_DIGITS] or self.peers[0].directory
        private = f", your {self.local_name}" if self.local_name != self.name else ""
        return printable(f"{self.name} ({which}{private})").strip()

    @property
    def id(self) -> str:
        return self.peers[0].run_id

    @property
    def membership_id(self) -> str:
        return self.peers[0].membership_id

    @property
    def name(self) -> str:
        # The peers have the same name or an empty one, so this finds any that is known.
        return max(peer.name for peer in self.peers)

    @cached_property
    def local_name(self) -> str:
        """The run's name, or on the owner's machine the private one behind `OWN_DATA_NAME`."""
        file = self.spec_file if self.name == OWN_DATA_NAME else None
        return name_from(file) if file else self.name

    @property
    def full_name(self) -> str:
        """The name and the start of the id, which no other run has."""
        return "-".join(filter(None, (self.local_name, self.id[:ID_DIGITS])))

    @property
    def label(self) -> str:
        is_unique = self.local_name and not self.has_namesake
        return printable(self.local_name if is_unique else self.full_name)

    @property
    def spec_file(self) -> Path | None:
        """The TOML file with which the owner has last started the run, on the owner's machine."""
        owners = self.peer(Need.BOOTSTRAP_PEER)
        with suppress(*DAMAGE):
            return _spec_file_of(owners.directory) if owners else None
        return None

    @property
    def is_removed(self) -> bool:
        return all(peer.is_removed for peer in self.peers)

    @property
    def is_partly_removed(self) -> bool:
        return any(peer.is_partly_removed for peer in self.peers)

    def is_named(self, name: str) -> bool:
        return bool(name) and name in (self.name, self.local_name, self.full_name)

    def has_id(self, start: str) -> bool:
        """Returns whether the id of the run, or that of its membership, has this start."""
        return self.id.startswith(start) or self.membership_id.startswith(start)

    def peer(self, need: Need) -> LocalPeer | None:
        """Returns the run's peer of the needed kind, or None if it has none here.

        Among several, a running peer is preferred, then a member's, and then the one started last.
        """
        found = [peer for peer in self.peers if peer.meets(need)]
        if len(found) > 1:
            found.sort(key=lambda peer: (not peer.is_running, not peer.is_node))
        return found[0] if found else None

    def is_running(self, need: Need) -> bool:
        peer = self.peer(need)
        return peer is not None and peer.is_running

    def announce(self, taken: LocalPeer | None = None) -> None:
        """Says on stderr that this run was chosen, and which node was `taken` if it has several."""
        if self.id or self.note:
            print(f"run {self}{self.note}", file=sys.stderr, flush=True)
        others = [str(peer) for peer in self.peers if peer.meets(Need.LEARNER) and peer != taken]
        if taken and taken.meets(Need.LEARNER) and others:
            print(f"node {taken}; --dir chooses another: {', '.join(others)}", file=sys.stderr)


def take_directory(wanted: str | None, need: Need, purpose: Purpose = Purpose.CHANGE) -> Path:
    """Returns the directory of the peer that a command refers to, and prints which run that is."""
    run = choose_run(wanted, need, purpose)
    peer = run.peer(need)
    assert peer
    nodes = [each for each in run.peers if each.is_node]
    if purpose is Purpose.START and len(nodes) > 1:
        peer = min(nodes, key=lambda node: node.is_running)  # Only a stopped one can start.
    run.announce(peer)
    return peer.directory


def choose_run(wanted: str | None, need: Need, purpose: Purpose) -> LocalRun:
    """Returns the run that `wanted`, the value of `--run`, names, or else the default one.

    Raises NoRunError if there is no candidate, and UserError if `wanted` matches no run or the
    choice is ambiguous.
    """
    runs = _candidates(wanted, need, purpose)
    if len(runs) == 1:
        return runs[0]
    running = [] if purpose is Purpose.START else [run for run in runs if run.is_running(need)]
    if len(running) == 1:
        chosen = running[0]
        why = ", the only one that is running"
    elif not running:
        chosen = runs[0]
        why = ", the one started last"
    elif _can_ask(purpose):
        return _ask(running, need)
    elif purpose is Purpose.READ:
        chosen = next((run for run in running if run.is_running(Need.LEARNER)), running[0])
        why = ", one of several that are running"
    else:
        raise UserError(f"several runs are running; choose with --run:{_listing(running, need)}")
    others = [str(run) for run in runs if run is not chosen]
    more = f" and {len(others) - OTHERS_NAMED} more" if len(others) > OTHERS_NAMED else ""
    note = f"{why}; --run chooses another: {', '.join(others[:OTHERS_NAMED])}{more}"
    return replace(chosen, note=note)


def run_of(directory: Path) -> LocalRun:
    """Returns the run to which a directory belongs, with that directory's peer first."""
    own = LocalPeer.read(directory)
    with suppress(UserError):  # This user has no data directory.
        peers = local_peers()
        own = _in_likely_run(own, peers)
        same = [peer for peer in peers if own.run_id and peer.run_id == own.run_id]
        others = [peer for peer in same if peer.directory != directory.resolve()]
        run = LocalRun((own, *(peer for peer in others if not peer.is_removed)))
        names = (each.local_name for each in _runs_of(peers) if _is_other(each, run))
        return replace(run, has_namesake=run.local_name in names)
    return LocalRun((own,))


def named_run(wanted: str) -> LocalRun:
    """Returns the one run that a word names, without guessing. Raises UserError.

    The word is a run's name, the start of its id, its spec file, or the directory of a peer. A
    removed run is returned only if no other matches.
    """
    runs = local_runs()
    matching = [run for run in runs if run.is_named(wanted)]
    if not matching and len(wanted) >= ID_DIGITS_MIN:
        matching = [run for run in runs if run.has_id(wanted.lower())]
    if wanted and not matching:
        path = Path(os.path.realpath(os.path.expanduser(wanted)))
        if os.path.isdir(path) and LocalPeer.read(path).run_id:
            return run_of(path)
        matching = [run for run in runs if run.spec_file and run.spec_file.resolve() == path]
    matching = [run for run in matching if not run.is_removed] or matching[:1]
    if not matching:
        raise NoRunError(f"this machine has no run {wanted!r}; `p2pdiloco runs` lists its runs")
    if len(matching) > 1:
        labels = ", ".join(run.label for run in matching)
        raise UserError(f"{wanted!r} names several runs; choose one of {labels}")
    return matching[0]


def local_runs() -> list[LocalRun]:
    """Returns this user's runs, also the removed ones, the one started last first."""
    return _runs_of(local_peers())


def local_peers() -> list[LocalPeer]:
    """Returns this user's nodes and bootstrap peers, the one started last first."""
    peers = (LocalPeer.read(path, started_at) for path, started_at in known_directories().items())
    newest_first = sorted(peers, key=lambda peer: peer.started_at, reverse=True)
    return [_in_likely_run(peer, newest_first) for peer in newest_first]


def name_from(path: Path) -> str:
    """Derives a run's name from its file name, using only lower-case letters, digits and dashes."""
    name = re.sub(r"[^a-z0-9]+", "-", path.stem.lower()).strip("-")
    return name[:63] or "run"


def _runs_of(peers: Sequence[LocalPeer]) -> list[LocalRun]:
    by_key: dict[str | Path, list[LocalPeer]] = {}
    for peer in peers:
        by_key.setdefault(_run_key(peer), []).append(peer)
    runs = []
    for its_peers in by_key.values():
        present = [peer for peer in its_peers if not peer.is_removed or peer.is_running]
        runs.append(LocalRun(tuple(present or its_peers)))
    counts = Counter(run.local_name for run in runs if not run.is_removed)
    return [replace(run, has_namesake=counts[run.local_name] > 1) for run in runs]


def _is_other(run: LocalRun, own: LocalRun) -> bool:
    return run.id != own.id and not run.is_removed


def _in_likely_run(peer: LocalPeer, newest_first: Sequence[LocalPeer]) -> LocalPeer:
    """Returns the peer with the id of the run that it most likely belongs to.

    A node without a spec has no name, and knows only its membership. It gets the id of that
    membership's run that was started last here. Any other peer keeps its own id.
    """
    known = (each for each in (peer, *newest_first) if each.name)
    like = next((each for each in known if each.membership_id == peer.membership_id), peer)
    return replace(peer, run_id=like.run_id)


def _candidates(wanted: str | None, need: Need, purpose: Purpose) -> list[LocalRun]:
    """Returns the runs that have the needed peer and match `wanted` by name or id.

    The run whose needed peer was started last comes first. The node of a removed run is still a
    member, so it counts if it is running or is to be started.
    """

    def counts(peer: LocalPeer) -> bool:
        if not (peer.is_removed or peer.is_partly_removed):
            return peer.meets(need)
        return peer.is_node and peer.meets(need) and (purpose is Purpose.START or peer.is_running)

    def started_at(run: LocalRun) -> float:
        return max(peer.started_at for peer in run.peers if counts(peer))

    runs = [run for run in local_runs() if any(map(counts, run.peers))]
    runs.sort(key=started_at, reverse=True)
    if wanted is None:
        if not runs:
            raise NoRunError(_why_none(need))
        return runs
    by_id = [run for run in runs if wanted and run.has_id(wanted.lower())]
    by_name = [run for run in runs if run.is_named(wanted)]
    if by_name or by_id:
        return by_name or by_id
    there = f"; these have one:{_listing(runs, need)}" if runs else ""
    raise UserError(f"no run {wanted!r} has a {need.value} on this machine{there}")


def _run_key(peer: LocalPeer) -> str | Path:
    """Returns what the peers of one run have in common. A peer without a run id stands alone."""
    return peer.run_id or peer.directory


def _why_none(need: Need) -> str:
    """Returns the message for a machine on which no run has the needed peer."""
    if need is Need.BOOTSTRAP_PEER:
        return (
            "no run was started on this machine; start one with `p2pdiloco bootstrap FILE`, "
            "or name the directory of its bootstrap peer with --dir"
        )
    try:
        return f"there is no node in {last_node()}; join again with an invite"
    except UserError as error:
        return str(error)


def _can_ask(purpose: Purpose) -> bool:
    """Returns whether the user can be asked to choose a run at the terminal.

    A command that only reads does not ask if its output goes to another program.
    """
    is_piped = purpose is Purpose.READ and not sys.stdout.isatty()
    return sys.stdin.isatty() and sys.stderr.isatty() and not is_piped


def _ask(runs: Sequence[LocalRun], need: Need) -> LocalRun:
    """Asks the user to choose a run by its number, name or id."""
    question = f"several runs are running:{_listing(runs, need, True)}\nwhich one? "
    print(question, end="", file=sys.stderr, flush=True)
    answer = sys.stdin.readline().strip()
    by_number = [run for number, run in enumerate(runs, 1) if answer == str(number)]
    named = [run for run in runs if run.is_named(answer) or answer == run.id[:ID_DIGITS]]
    chosen = by_number or named
    if len(chosen) != 1:
        raise UserError(f"expected a number from 1 to {len(runs)}, got {answer!r}")
    return chosen[0]


def _listing(runs: Sequence[LocalRun], need: Need, is_numbered: bool = False) -> str:
    """Returns a line for each run with its peer's directory. Each line begins with a newline."""
    lines = []
    for number, run in enumerate(runs, 1):
        peer = run.peer(need)
        if peer:
            prefix = f"{number}. " if is_numbered else ""
            lines.append(f"\n  {prefix}{run} in {printable(str(peer.directory))}")
    return "".join(lines)


def _spec_file_of(bootstrap_peer: Path) -> Path:
    """Returns the spec file of the run in this directory, which lies beside the owner's key."""
    owner = json.loads((bootstrap_peer / OWNER_FILE).read_bytes())
    key = Path(owner["key_path"])
    with suppress(OSError, ValueError, LookupError, TypeError):
        # The first of the saved arguments is the spec file, whose suffix need not be .toml.
        started = Path(json.loads((bootstrap_peer / OPTIONS_FILE).read_bytes())[0])
        if started.with_suffix(".key") == key:
            return started
    return key.with_suffix(".toml")
