"""Stores the initial weights: version 0 of each fragment, packed as donors serve it.

The bootstrap peer keeps these files. A member that has built them from the hub's model uses each
file once, and then deletes it.

Version 0 of an adapter usually follows from the run's seed, so that no peer has to send it.
"""

import logging
import mmap
from pathlib import Path
from typing import BinaryIO

from p2pdiloco.errors import PayloadError
from p2pdiloco.optim.fragment_state import FragmentState, genesis, state_parts, unpack_state
from p2pdiloco.optim.fragments import Fragment, fragments_of
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.seeded_adapter import seeded_anchor
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.storage.files import disk_access, write_whole

logger = logging.getLogger(__name__)


def genesis_path(directory: Path, fragment: int) -> Path:
    return directory / "genesis" / f"{fragment}.state"


def base_path(directory: Path, fragment: int, spec: RunSpec) -> Path:
    """Returns the file of a fragment's state before any training, which is usually version 0."""
    if spec.predecessor:
        return _kept_base_path(directory, fragment)
    return genesis_path(directory, fragment)


def built_path(directory: Path, fragment: int) -> Path:
    """Returns the file in which a member builds version 0 of a fragment from the hub's model."""
    return genesis_path(RunFiles.in_directory(directory).base, fragment)


def take_built(
    directory: Path, fragment: int, size: int, digest: str | None
) -> FragmentState | None:
    """Deletes the version 0 that this member has built, and returns it if it matches `digest`.

    With a `digest` of None, the file is only deleted. This blocks.
    """
    path = built_path(directory, fragment)
    try:
        with path.open("rb") as file:
            path.unlink()
            data = _mapped(file)
        return unpack_state(data, fragment, size, digest) if digest else None
    except FileNotFoundError:
        return None
    except (OSError, ValueError, PayloadError) as error:
        logger.warning("cannot start from %s, so it is fetched from peers: %s", path, error)
        return None


def genesis_state(fragment: int, anchor: Vector, spec: RunSpec) -> FragmentState:
    """Returns version 0 of a fragment, with a momentum if the run stores one."""
    return genesis(fragment, anchor, spec.rounds.stores_momentum)


def write_genesis(directory: Path, fragment: int, anchor: Vector, spec: RunSpec) -> str:
    """Writes version 0 of a fragment, and returns the state's digest."""
    return _write(genesis_path(directory, fragment), genesis_state(fragment, anchor, spec))


def write_base(directory: Path, fragment: int, anchor: Vector) -> str:
    """Keeps a fragment's untrained weights for a run that goes on from an earlier one.

    Returns the state's digest.
    """
    state = genesis(fragment, anchor, stores_momentum=False)
    return _write(_kept_base_path(directory, fragment), state)


def genesis_anchors(directory: Path, spec: RunSpec) -> list[Vector]:
    """Returns the run's initial weights, checked against its digests."""
    assert spec.genesis, "a draft has no weights yet"
    return [
        unpack_state(genesis_path(directory, p.index).read_bytes(), p.index, p.size, digest).anchor
        for p, digest in zip(fragments_of(spec), spec.genesis.state_digests, strict=True)
    ]


def base_anchors(directory: Path, spec: RunSpec) -> list[Vector]:
    """Returns the untrained weights as mapped files, since another copy may not fit in memory."""
    assert spec.genesis
    digests = spec.predecessor.base_digests if spec.predecessor else spec.genesis.state_digests
    anchors = []
    for p, digest in zip(fragments_of(spec), digests, strict=True):
        path = base_path(directory, p.index, spec)
        with disk_access(path), path.open("rb") as file:
            data = _mapped(file)
        anchors.append(unpack_state(data, p.index, p.size, digest).anchor)
    return anchors


def seeded_state(spec: RunSpec, fragment: Fragment) -> FragmentState | None:
    """Returns version 0 of the fragment, or None unless it follows from the seed. This blocks."""
    anchor = seeded_anchor(spec, fragment)
    return None if anchor is None else _if_signed(spec, fragment, anchor)


class SeededGenesis:
    """Derives initial states, and checks them against the signed spec. Only the worker uses it.

    The digests alone tell whether a run began with these values. One that continues another run
    did not, and its states are fetched.
    """

    def __init__(self, spec: RunSpec) -> None:
        self._spec = spec
        self._has_differed = False

    def derive(self, fragment: Fragment) -> FragmentState | None:
        """Returns version 0 of the fragment, or None if it must be fetched. This blocks."""
        spec = self._spec
        anchor = None if self._has_differed else seeded_anchor(spec, fragment)
        if anchor is None:
            return None
        state = _if_signed(spec, fragment, anchor)
        if state:
            return state
        self._has_differed = True
        logger.info(
            "The adapter is fetched from peers, because the seed does not give its first weights."
        )
        return None


def _kept_base_path(directory: Path, fragment: int) -> Path:
    return directory / "genesis" / "base" / f"{fragment}.state"


def _write(path: Path, state: FragmentState) -> str:
    """Saves a packed state, and returns its digest."""
    path.parent.mkdir(parents=True, exist_ok=True)
    write_whole(path, b"", state_parts(state))
    return state.digest


def _mapped(file: BinaryIO) -> memoryview:
    return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))


def _if_signed(spec: RunSpec, fragment: Fragment, anchor: Vector) -> FragmentState | None:
    assert spec.genesis
    state = genesis_state(fragment.index, anchor, spec)
    return state if state.digest == spec.genesis.state_digests[fragment.index] else None
