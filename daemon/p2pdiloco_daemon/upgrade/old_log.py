"""Reads the models in a directory of an earlier release: the newest, the initial and the kept ones.

The newest state of a fragment is its last intact snapshot with the later merges applied, each
checked against the digest in its record. Nothing is written here. All calls block.

A merge is applied as the releases up to 0.8.0 did, to the last bit. The factors of the outer step
are frozen here, so that today's may change. The decoders and `outer_step` are still the core's, and
must be copied here before their results change.

`OldLog` finds and reads the files. `_after_merge` and the functions below it are the frozen
arithmetic, whose formulas depend on the release's *rules*, a version such as "0.6" in the spec.
"""

import hashlib
import json
import math
import struct
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median, median_low
from typing import NamedTuple, Self

import msgpack
import numpy as np
from blake3 import blake3

from p2pdiloco.compress.codec import EncodedVector, wire_among
from p2pdiloco.compress.grid import GRID_WIRE
from p2pdiloco.errors import PayloadError, StoreError, UserError
from p2pdiloco.optim.averaging import Position
from p2pdiloco.optim.fragments import Fragment
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.outer import OuterStep, outer_step
from p2pdiloco.protocol.signed.lineage import GroupRecord, Weight
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.genesis import Predecessor
from p2pdiloco_daemon.status.stages import Lead
from p2pdiloco_daemon.storage.files import (
    Entry,
    disk_access,
    logging_store_errors,
    read_body,
    read_head,
    versioned,
    versions_in,
)
from p2pdiloco_daemon.storage.kept_states import KeptState
from p2pdiloco_daemon.storage.layout import NODE_FILE
from p2pdiloco_daemon.storage.local_runs import DAMAGE
from p2pdiloco_daemon.storage.replay import SavedHead
from p2pdiloco_daemon.storage.succession import earlier_folders
from p2pdiloco_daemon.upgrade.old_spec import OldSpec, Values, read_old_spec

_STATE_HEAD = struct.Struct("<4sIQQ")
"""The magic, fragment, version and number of values. The anchor and any momentum follow."""
_MAGICS_OF_BLAKE3 = (b"PDS3", b"PDS4")
_RECORD_HEAD = struct.Struct("<QI")
"""Precedes each record in the file `records`, with its version and its length."""

_MEMBERS_MAX = 64.0
_STEPS_FACTOR_MAX = 4
"""The bounds that those releases put on the scaling of the outer step."""


@dataclass(frozen=True, slots=True)
class OldState:
    """A fragment at one version."""

    fragment: int
    version: int
    anchor: Vector
    momentum: Vector
    uses_blake3: bool

    @property
    def digest(self) -> str:
        """The digest as its release made it: BLAKE3, or else BLAKE2b, or SHA-256 if there is no
        momentum."""
        head = b"state" + struct.pack("<IQ", self.fragment, self.version)
        arrays = [self.anchor.view(np.uint8).data, self.momentum.view(np.uint8).data]
        if self.uses_blake3:
            return blake3(head + b"".join(blake3(each).digest() for each in arrays)).hexdigest()
        hasher = (
            hashlib.blake2b(head, digest_size=32) if self.momentum.size else hashlib.sha256(head)
        )
        for each in arrays:
            hasher.update(each)
        return hasher.hexdigest()


class OldMerge(NamedTuple):
    """What an average needs to know of a merge record."""

    version: int
    state_digest: str
    tokens_total: int


class Standing(NamedTuple):
    """How far a model is trained. Of two models of one run, the greater one is further."""

    epoch: int = 0
    """The number of the owner's last rollback that the model follows."""
    tokens: int = 0
    num_merges: int = 0

    @classmethod
    def of(cls, predecessor: Predecessor) -> Self:
        return cls(predecessor.epoch, predecessor.tokens, predecessor.num_merges)


@dataclass(frozen=True)
class OldLog:
    """The stored models of the run `signed`, in a peer's directory or in its folder `before`."""

    directory: Path
    signed: OldSpec

    @classmethod
    def open(cls, directory: Path) -> Self | None:
        """Returns the directory's log, or None unless an earlier release has made its run."""
        signed = read_old_spec(directory)
        return cls(directory, signed) if signed else None

    def heads(self) -> list[SavedHead]:
        """Returns the newest readable head of each fragment that has one, without any replay."""
        fragments = range(self.signed.spec.sync.num_fragments)
        return list(filter(None, map(self._head, fragments)))

    @property
    def has_model(self) -> bool:
        """Whether every fragment is stored. A bootstrap peer need not have followed the merges."""
        return len(self.heads()) == self.signed.spec.sync.num_fragments

    def standing(self) -> Standing:
        """Returns how far the newest model is trained."""
        if not self.has_model:
            return Standing()
        heads = self.heads()
        tokens = min(head.weight.tokens_total for head in heads)
        with suppress(*DAMAGE):  # Only gossip saved its tokens here, summed over the fragments.
            tokens += sum(int(count) for _, count in self._saved_core()["tally"]) // len(heads)
        epoch = min(head.weight.epoch for head in heads)
        return Standing(epoch, tokens, sum(head.version for head in heads))

    def blocks_read(self) -> tuple[int, ...]:
        """Returns the flattened spans of the data that this peer knows to have been read."""
        with suppress(*DAMAGE):
            return tuple(max(0, int(number)) for number in self._saved_core()["read"])
        return ()

    def verdicts(self) -> Values:
        """Returns the core's saved state, with today's keys on whether the model is final.

        Those keys are "agreed" and "confirmed". Early releases saved only the second, which implies
        the first. Raises one of the exceptions in `DAMAGE`.
        """
        core = dict(self._saved_core())
        return {"agreed": core.get("confirmed"), **core}

    def newest(self, fragment: Fragment) -> tuple[Position, Vector]:
        """Returns a fragment's newest anchor, and where that stands. Raises a P2PDilocoError."""
        folder = self._folder(fragment.index)
        state, record = self._last_snapshot(fragment)
        records = [record]
        for entry, payload in _merges_after(folder, fragment.index, state.version):
            record = msgpack.unpackb(entry.record)
            state = self._follow(fragment, state, record, payload)
            if state.digest != record["state_digest"]:
                raise StoreError(f"{entry.path} does not give the state that its record names")
            records.append(record)
        lineage = _with_ancestors(list(filter(None, records)), _earlier_records(folder, fragment))
        merges = [OldMerge(*(each[key] for key in OldMerge._fields)) for each in lineage]
        return Position(state.version, state.digest, merges), state.anchor

    def initial(self, fragment: Fragment) -> Vector:
        """Returns a fragment's weights before any training, which only a bootstrap peer has."""
        path = self.directory / "genesis" / f"{fragment.index}.state"
        digest = self.signed.values["genesis"]["state_digests"][fragment.index]
        with disk_access(path):
            return _checked_state(path, path.read_bytes(), fragment, digest).anchor

    def kept(self, kept: KeptState, fragment: Fragment) -> Vector:
        """Returns a fragment's weights in a state that the bootstrap peer has kept."""
        p = fragment.index
        path = self.directory / "first-peer" / "kept" / str(kept.version) / f"{p:04d}.snapshot"
        entry = read_head(path, p, kept.targets[p].version)
        return _state_in(entry, fragment).anchor

    def _folder(self, fragment: int) -> Path:
        """Returns the folder of a fragment's log. A restart took the fallback if there was one."""
        own = Path("fragments", f"{fragment:04d}")
        fallback = self.directory / "fragments" / "fallback" / own
        return fallback if fallback.exists() else self.directory / own

    def _head(self, fragment: int) -> SavedHead | None:
        folder = self._folder(fragment)
        files = [(v, kind) for kind in ("snapshot", "merge") for v in versions_in(folder, kind)]
        for version, kind in sorted(files, reverse=True):
            with suppress(StoreError, *DAMAGE):
                entry = read_head(versioned(folder, version, kind), fragment, version)
                if not entry.record:
                    return SavedHead(version, Weight(), entry.digest)
                record = msgpack.unpackb(entry.record)
                weight = Weight(epoch=record.get("epoch", 0), tokens_total=record["tokens_total"])
                return SavedHead(version, weight, _digest_of(record))
        return None

    def _last_snapshot(self, fragment: Fragment) -> tuple[OldState, Values | None]:
        """Returns the newest intact snapshot, and its record. Version 0 and gossip have none."""
        folder = self._folder(fragment.index)
        for version in reversed(versions_in(folder, "snapshot")):
            with logging_store_errors():
                entry = read_head(versioned(folder, version, "snapshot"), fragment.index, version)
                record = msgpack.unpackb(entry.record) if entry.record else None
                return _state_in(entry, fragment), record
        raise UserError(f"{self.directory} has no intact state of fragment {fragment.index}")

    def _follow(
        self, fragment: Fragment, base: OldState, record: Values, payload: bytes
    ) -> OldState:
        try:
            arrays = _after_merge(
                self.signed, fragment, base.anchor, base.momentum, record, payload
            )
        except (PayloadError, KeyError, TypeError) as error:
            raise StoreError(
                f"merge {base.version + 1} of fragment {fragment.index} in {self.directory} is "
                f"damaged: {error}"
            ) from error
        return OldState(fragment.index, base.version + 1, *arrays, base.uses_blake3)

    def _saved_core(self) -> Values:
        core: Values = json.loads((self.directory / NODE_FILE).read_bytes())["core"]
        return core


def lead_of(directory: Path, spec: RunSpec) -> tuple[Lead, Path] | None:
    """Returns by how much the node's old model is ahead of the one from which the successor `spec`
    goes on, and that old model's folder. Returns None unless it is ahead. This blocks."""
    if spec.predecessor is None:
        return None
    owners = Standing.of(spec.predecessor)
    for log in filter(None, map(OldLog.open, earlier_folders(directory))):
        own = log.standing()
        if own > owners:
            tokens = max(0, own.tokens - owners.tokens)
            num_merges = max(0, own.num_merges - owners.num_merges)
            return Lead(tokens=tokens, num_merges=num_merges), log.directory
    return None


def _state_in(entry: Entry, fragment: Fragment) -> OldState:
    return _checked_state(entry.path, read_body(entry) or b"", fragment, entry.digest)


def _checked_state(path: Path, packed: bytes, fragment: Fragment, digest: str) -> OldState:
    """Unpacks a state. Raises StoreError unless it has the fragment's size and this digest."""
    # The body has the anchor in float32, and may have a momentum of the same size.
    if len(packed) - _STATE_HEAD.size in (4 * fragment.size, 8 * fragment.size):
        magic, _, version, _ = _STATE_HEAD.unpack_from(packed)
        values = np.frombuffer(packed, np.float32, offset=_STATE_HEAD.size)
        anchor, momentum = np.split(values, [fragment.size])
        state = OldState(fragment.index, version, anchor, momentum, magic in _MAGICS_OF_BLAKE3)
        if state.digest == digest:
            return state
    raise StoreError(f"{path} is damaged: its digest does not match")


def _merges_after(folder: Path, fragment: int, version: int) -> Iterator[tuple[Entry, bytes]]:
    """Yields the merges after `version` with their payloads, until one is missing or damaged."""
    with logging_store_errors():
        while (path := versioned(folder, version + 1, "merge")).exists():
            version += 1
            entry = read_head(path, fragment, version)
            payload = read_body(entry) or b""
            if hashlib.blake2b(payload, digest_size=32).hexdigest() != entry.digest:
                raise StoreError(f"{path} is damaged: its digest does not match; it is skipped")
            yield entry, payload


def _earlier_records(folder: Path, fragment: Fragment) -> list[Values]:
    """Returns the readable records of the stored and the pruned merges, of whatever lineage."""
    records = []
    with suppress(StoreError, struct.error, *DAMAGE):
        body = read_body(read_head(folder / "records", fragment.index, 0)) or b""
        offset = 0
        while offset < len(body):
            _, size = _RECORD_HEAD.unpack_from(body, offset)
            offset += _RECORD_HEAD.size + size
            records.append(msgpack.unpackb(body[offset - size : offset]))
    for version in versions_in(folder, "merge"):
        with suppress(StoreError, *DAMAGE):
            entry = read_head(versioned(folder, version, "merge"), fragment.index, version)
            records.append(msgpack.unpackb(entry.record))
    return records


def _with_ancestors(lineage: list[Values], others: list[Values]) -> list[Values]:
    """Prepends those of `others` that lead to the first record of the lineage."""
    by_digest = {_digest_of(record): record for record in others}
    while lineage and lineage[0]["parent"] in by_digest:
        lineage = [by_digest[lineage[0]["parent"]], *lineage]
    return lineage


def _digest_of(record: Values) -> str:
    return hashlib.blake2b(msgpack.packb(record | {"signature": b""}), digest_size=32).hexdigest()


def _after_merge(
    old: OldSpec,
    fragment: Fragment,
    anchor: Vector,
    momentum: Vector,
    record: Values,
    payload: bytes,
) -> tuple[Vector, Vector]:
    """Returns the next anchor and momentum. Raises PayloadError for a malformed payload."""
    wires = (old.values["sync"]["wire"], GRID_WIRE, "int8", "float32")
    delta = EncodedVector(payload, anchor.size, wire_among(payload, wires))
    if fragment.holds_buffers or _is_last_merge(old, delta):
        step = OuterStep.usual(1.0, 0.0)
    else:
        step = _outer_step(old, record)
    if momentum.size:
        return outer_step(anchor, momentum, delta[:], step)
    return anchor - delta[:] * np.float32(step.learning_rate), momentum


def _rules(old: OldSpec) -> str:
    """Returns `sync.rules`, from "0.3" to "0.7". These compare correctly as text."""
    rules: str = old.values["sync"].get("rules", "0.3")
    return rules


def _is_planned(old: OldSpec) -> bool:
    sync = old.values["sync"]
    can_plan = not old.values.get("rl") or _rules(old) >= "0.4"
    return bool(sync.get("adaptive") and sync["strategy"] == "quorum" and can_plan)


def _is_last_merge(old: OldSpec, delta: EncodedVector) -> bool:
    """Returns whether this is the dense merge that ends a sparse run, and so a plain mean."""
    mixes_codecs = bool(old.values.get("rl")) and _is_planned(old)
    return delta.is_sparse != (old.values["sync"]["wire"] == "sparse") and not mixes_codecs


def _outer_step(old: OldSpec, record: Values) -> OuterStep:
    sync = old.values["sync"]
    outer = old.values["outer"]
    decay = outer.get("trend_decay", 0.0)
    members = _effective_members(old, record)
    if decay and _is_planned(old) and _rules(old) >= "0.6":
        factor = math.sqrt(members)
    else:
        # This is members ** (5 / 16), in the very operations that those releases used.
        fourth = math.sqrt(math.sqrt(members))
        factor = fourth * math.sqrt(math.sqrt(fourth))
    amended = record.get("amendment", {}).get("body", {}).get("outer_learning_rate")
    rate = (amended or outer["learning_rate"]) * factor
    if sync.get("weighting") == "members":
        rate *= _gain_of_weighting(record["contributors"])
    if decay:
        return OuterStep(rate, decay, lookahead=(math.sqrt(members) - 1) / factor * (1.0 - decay))
    if sync["slack_steps"]:
        period = median_low(part["steps"] for part in record["contributors"])
        return OuterStep.after(rate, outer["momentum"], period, sync["inner_steps"])
    return OuterStep.usual(rate, outer["momentum"])


def _effective_members(old: OldSpec, record: Values) -> float:
    """Returns the number of equal learners that the merge was worth, or 1 without autoscaling."""
    sync = old.values["sync"]
    slack_allows_it = not sync["slack_steps"] or _rules(old) >= "0.5"
    can_autoscale = _is_planned(old) and old.spec.traits.is_steered and slack_allows_it
    if not (can_autoscale and old.values["inner"].get("autoscale")):
        return 1.0
    weights = [part["tokens"] * part["tokens"] / part["steps"] for part in record["contributors"]]
    if sync.get("weighting") == "members":
        weights = [1.0] * len(weights)
    groups = record.get("groups", []) if _rules(old) >= "0.7" else []
    sizes = _group_sizes(groups) if len(groups) == len(weights) else [1.0] * len(weights)
    total = math.fsum(weights)
    variance = math.fsum(w * w / size for w, size in zip(weights, sizes, strict=True))
    return min(_MEMBERS_MAX, max(1.0, total * total / variance))


def _group_sizes(groups: list[Values]) -> list[float]:
    """Returns the number of equal learners that each group of a two-stage merge was worth."""
    claims = [GroupRecord(**group).claims for group in groups]
    most = median_low(map(len, claims)) + 1
    sizes = []
    for tokens in claims:
        squares = sum(num * num for num in tokens)
        sizes.append(min(most, sum(tokens) ** 2 / squares) if squares else 1.0)
    return sizes


def _gain_of_weighting(parts: list[Values]) -> float:
    """Returns the factor that `sync.weighting = "members"` put on the outer step."""
    by_member: dict[int, list[int]] = {}
    for part in parts:
        by_member.setdefault(part.get("member", 0), []).append(max(1, part["steps"]))
    claimed = [median(each) for each in by_member.values()]
    fewest = median(claimed) / _STEPS_FACTOR_MAX
    most = median(claimed) * _STEPS_FACTOR_MAX
    steps = [min(most, max(fewest, each)) for each in claimed]
    arithmetic_mean = math.fsum(steps) / len(steps)
    harmonic_mean = len(steps) / math.fsum(1 / each for each in steps)
    return math.sqrt(arithmetic_mean / harmonic_mean)
