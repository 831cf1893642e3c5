"""The parsers that are fuzzed and what they promise, for `tests/fuzz` and the longer run.

Where a checksum or a zstd frame would stop nearly every mutation, a target also takes the bare
content and wraps it soundly, as a faulty peer could.
"""

import struct
import warnings
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgpack
import numpy as np

from benchmarks.harness.fuzz import samples
from p2pdiloco.compress import codec
from p2pdiloco.compress.grid import GRID, GRID_WIRE
from p2pdiloco.compress.quantize import QUANTIZERS, Quantizer, WireFormat
from p2pdiloco.data.sharding.shards import Shard
from p2pdiloco.errors import PayloadError, PeerError, StoreError, UserError
from p2pdiloco.learn import predictions
from p2pdiloco.optim import fragment_state
from p2pdiloco.protocol import wire
from p2pdiloco.protocol.signed import lineage, orders
from p2pdiloco.spec.signed import SignedSpec, canonical_bytes, spec_from_bytes
from p2pdiloco.spec.toml import parse_spec
from p2pdiloco.tasks.rl import episodes
from p2pdiloco_bootstrap.http.peer_api import RecordsPage
from p2pdiloco_bootstrap.libp2p import discovery
from p2pdiloco_bootstrap.libp2p.dht import DHTRecord, MemberRecords  # type: ignore[attr-defined]
from p2pdiloco_bootstrap.membership import addresses, certificate, gate, invite, protobuf, tokens
from p2pdiloco_bootstrap.membership.identity import verify_with_key
from p2pdiloco_daemon.storage import order_file
from p2pdiloco_daemon.training.rl.dispatch import share_receiver, turn_wire
from p2pdiloco_daemon.training.shell.catch_up import unpack_page


@dataclass(frozen=True)
class Target:
    """`parse` refuses an input by raising `error`, or by returning None."""

    parse: Callable[[bytes], Any]
    seeds: Sequence[bytes]
    error: type[Exception] | tuple[()] = PeerError
    pack: Callable[[Any], bytes] | None = None
    """The inverse of `parse`, if there is an exact one."""
    is_signed: bool = False
    """Whether a signature or digest covers the content."""

    def check(self, data: bytes) -> bool:
        """Returns whether `data` is accepted. Any exception or warning is a broken promise."""
        try:
            with warnings.catch_warnings(action="error"):
                value = self.parse(data)
        except self.error:
            return False
        if value is None:
            return False
        assert not self.is_signed or value in self._originals, "changed content was verified"
        assert not self.pack or self.parse(self.pack(value)) == value, "a round trip differs"
        return True

    @cached_property
    def _originals(self) -> list[object]:
        return [self.parse(seed) for seed in self.seeds]


def _pair(
    parse: Callable[[bytes], Any],
    pack: Callable[[Any], bytes],
    values: Iterable[object],
    **rest: Any,
) -> Target:
    return Target(parse, [pack(value) for value in values], pack=pack, **rest)


@contextmanager
def _file_of(data: bytes, name: str) -> Iterator[Path]:
    with TemporaryDirectory() as folder:
        (path := Path(folder, name)).write_bytes(data)
        yield path


def _record(data: bytes) -> lineage.Record:
    record = lineage.unpack_record(data)
    lineage.check_record(record, samples.RUN, samples.MemberSigner())
    return record


def _page(data: bytes) -> RecordsPage:
    unpack_page(page := RecordsPage.unpack(data))
    return page


def _order(data: bytes) -> orders.Order:
    samples.empty_log().add(order := orders.unpack_order(data))
    return order


def _order_file(data: bytes) -> list[orders.Order]:
    log, found = samples.empty_log(), order_file.unpack_orders(data)
    for order in found:
        log.add(order)
    return found


def _certificate(data: bytes) -> certificate.Certificate:
    found = certificate.unpack_certificate(data)
    certificate.check_certificate(found, samples.RUN, samples.OWNER.public_key, samples.PEER)
    return found


def _gate() -> gate.Gate:
    owner, own = samples.OWNER.public_key, samples.CERTIFICATES[0]
    return gate.Gate(samples.MEMBER, owner, own, samples.empty_log(), lambda: samples.NOW)


def _hello(data: bytes) -> gate.Hello:
    _gate().judge(samples.PEER, gate.unpack_hello(data))
    return gate.unpack(gate.HELLO, data)


def _verdict(data: bytes) -> gate.Verdict:
    _gate().take_verdict(samples.PEER, verdict := gate.unpack(gate.VERDICT, data))
    return verdict


def _codec(name: WireFormat, quantizer: Quantizer) -> Target:
    size, payload = samples.VALUES.size, codec.encode(samples.VALUES, name)

    def parse(data: bytes) -> object:
        if data[:3] != payload[:3]:
            data = codec.payload_of([np.frombuffer(data, np.uint8)], size, name)
        values = codec.decode(data, size, name)
        assert values.shape == (size,) and values.dtype == np.float32 and np.isfinite(values).all()
        return values

    return Target(parse, [payload, quantizer.pack(samples.VALUES).tobytes()], PayloadError)


def _packed_state() -> Target:
    anchor = samples.VALUES[:8]
    states = [
        fragment_state.make_state(1, 2, anchor, each)
        for each in (-anchor, fragment_state.NO_MOMENTUM)
    ]

    def parse(data: bytes) -> bytes | None:
        for state in states:
            with suppress(PayloadError):
                return fragment_state.pack_state(
                    fragment_state.unpack_state(data, 1, anchor.size, state.digest)
                )
        return None

    return _pair(parse, bytes, map(fragment_state.pack_state, states), error=(), is_signed=True)


def _predictions(data: bytes) -> object:
    """`data` is the row of every position."""
    rows = predictions.unpack_predictions(data * predictions.POSITIONS)
    assert np.allclose(rows.sum(axis=1), 1)
    return rows


def _shard(data: bytes) -> object:
    with _file_of(b"P2PDSHD1" + zlib.crc32(data).to_bytes(4, "little") + data, "shard") as path:
        examples = Shard(path)[:]
    assert all(len(each.tokens) == len(each.is_target) >= 2 for each in examples)
    return examples


def _invite() -> Target:
    def parse(data: bytes) -> invite.Invite:
        text = data.decode(errors="surrogateescape")
        if text[:3] != invite.PREFIX[:3]:
            text = invite.PREFIX + tokens.encode(data)
        return invite.parse_invite(text, samples.NOW)

    make = partial(invite.make_invite, samples.OWNER, samples.RUN, [samples.ADDRESS])
    texts = [make(samples.NOW + 60, samples.INVITE_KEY, invitee=name) for name in (None, "anna")]
    bare = [tokens.content_of(text.removeprefix(invite.PREFIX)) for text in texts]
    return Target(parse, [*map(str.encode, texts), *bare], UserError, is_signed=True)


def _dht_record() -> Target:
    validator = MemberRecords(samples.MEMBER)

    def parse(data: bytes) -> object:
        match invite.unpack_or_none(data):
            case [bytes(key), bytes(subkey), bytes(value), bytes(signature), float(expiry)]:
                # A member can sign any content, so that is parsed whatever the signature.
                discovery._member_of(samples.PEER, invite.unpack_or_none(value), expiry)
                record = DHTRecord(key, subkey, value + signature, expiry)
                return record if validator.validate(record) else None
        return None

    content = msgpack.packb({"addresses": samples.TRANSPORTS, "roles": ["learner"], "at": 1.0})
    fields, expiry = (
        (bytes(20), msgpack.packb(samples.PEER), msgpack.packb(content)),
        1.0 * samples.NOW,
    )
    signature = validator.sign_value(DHTRecord(*fields, expiry)).removeprefix(fields[-1])
    return Target(parse, [msgpack.packb([*fields, signature, expiry])], (), is_signed=True)


def _address(data: bytes) -> object:
    if not data.startswith(b"/"):
        return addresses.decode(data)
    addresses.is_public(text := data.decode(errors="replace"))
    return addresses.encode(text)


def _pack_protobuf(fields: dict[int, list[protobuf.Value]]) -> bytes:
    return protobuf.pack([(number, value) for number in fields for value in fields[number]])


def _turn(data: bytes) -> object:
    with suppress(PeerError):
        return turn_wire.unpack(turn_wire.REQUEST, data)
    with suppress(PeerError):
        return turn_wire.unpack(turn_wire.RESPONSE, data)
    return turn_wire.unpack(turn_wire.LOAD_REPORT, data)


def _share(data: bytes) -> set[int] | list[episodes.Episode]:
    """Parses a share, or the groups with which a learner answers one."""
    with suppress(PeerError):
        return set(share_receiver.unpack_groups(data))
    return [episodes.unpack(each) for each in share_receiver.unpack_share(data).episodes]


def _pack_share(share: set[int] | list[episodes.Episode]) -> bytes:
    if isinstance(share, set):
        return share_receiver.pack_groups(share)
    return share_receiver.pack_share([episodes.pack(each) for each in share])


_PAGE = RecordsPage(tuple(record.pack() for record in samples.RECORDS), ((0, samples.DIGEST),))
_SHARDS = [
    struct.pack("<HHQ3q", 2, mask, 2, 0, 4 + mask, 10 + 2 * mask) + bytes(10 + 2 * mask)
    for mask in (0, 1)
]
_ADDRESSES = [pack(text) for text in samples.TRANSPORTS for pack in (str.encode, addresses.encode)]

TARGETS: dict[str, Target] = {
    "message": _pair(wire.unpack, wire.pack, samples.MESSAGES),
    "record": _pair(_record, lineage.Record.pack, samples.RECORDS, is_signed=True),
    "records-page": _pair(_page, RecordsPage.pack, [_PAGE]),
    "order": _pair(_order, orders.Order.pack, samples.ORDERS, is_signed=True),
    "order-file": Target(_order_file, [msgpack.packb([each.pack() for each in samples.ORDERS])]),
    "certificate": _pair(
        _certificate, certificate.Certificate.pack, samples.CERTIFICATES, is_signed=True
    ),
    "hello": _pair(_hello, partial(gate.pack, gate.HELLO), samples.HELLOS),
    "verdict": _pair(_verdict, partial(gate.pack, gate.VERDICT), samples.VERDICTS),
    **{f"codec-{name}": _codec(name, QUANTIZERS[name]) for name in QUANTIZERS},
    "codec-grid": _codec(GRID_WIRE, GRID),
    "packed-state": _packed_state(),
    "predictions": Target(_predictions, [np.ones(predictions.BUCKETS, "<f2").tobytes()]),
    "shard": Target(_shard, _SHARDS, StoreError),
    "signed-spec": _pair(
        partial(SignedSpec.unpack, verify=verify_with_key),
        SignedSpec.pack,
        samples.SIGNED_SPECS,
        is_signed=True,
    ),
    "spec": _pair(spec_from_bytes, canonical_bytes, samples.SPECS),
    "spec-file": Target(
        lambda data: parse_spec(data.decode(errors="replace"), "run.toml"),
        [draft.encode() for draft in samples.DRAFTS],
        UserError,
    ),
    "invite": _invite(),
    "dht-record": _dht_record(),
    "address": Target(_address, _ADDRESSES, UserError),
    "protobuf": _pair(protobuf.unpack, _pack_protobuf, [{1: [2, 2**40], 300: [b"ab"]}], error=()),
    "rl-turn": _pair(_turn, turn_wire.pack, samples.TURNS),
    "rl-share": _pair(_share, _pack_share, [[samples.EPISODE], {1, 2}]),
}
