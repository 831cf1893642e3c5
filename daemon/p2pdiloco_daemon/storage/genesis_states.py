"""Version 0 of each fragment at the first peer, packed as donors serve it."""

from pathlib import Path

from p2pdiloco.optim.fragment_state import genesis, state_parts, unpack_state
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.merge import Vector
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.storage.files import write_whole


def genesis_path(directory: Path, fragment: int) -> Path:
    return directory / "genesis" / f"{fragment}.state"


def write_genesis(
    directory: Path, fragment: int, anchor: Vector, stores_momentum: bool = True
) -> str:
    """Writes version 0 of a fragment, and returns the state's digest."""
    state, path = genesis(fragment, anchor, stores_momentum), genesis_path(directory, fragment)
    path.parent.mkdir(parents=True, exist_ok=True)
    write_whole(path, b"", state_parts(state))
    return state.digest


def genesis_anchors(directory: Path, spec: RunSpec) -> list[Vector]:
    """The first weights of the run, checked against its digests."""
    assert spec.genesis, "a draft has no weights yet"
    return [
        unpack_state(genesis_path(directory, p.index).read_bytes(), p.index, p.size, digest).anchor
        for p, digest in zip(fragments_of(spec), spec.genesis.state_digests, strict=True)
    ]
