"""Valid values for the fuzzer to start from. Keys are fixed, so their bytes are too."""

from dataclasses import replace

import numpy as np

from p2pdiloco.protocol import wire
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.protocol.signed import orders
from p2pdiloco.protocol.signed.lineage import (
    Attestation,
    Contributor,
    GroupRecord,
    Record,
    Refused,
    pack_members,
)
from p2pdiloco.protocol.suspicion import Suspicion
from p2pdiloco.spec import GenesisSpec, Manifest, TensorLayout
from p2pdiloco.spec.signed import SignedSpec, bytes_to_sign, canonical_bytes
from p2pdiloco.spec.toml import parse_spec
from p2pdiloco.tasks.rl.dispatch.turns import Held, Holding, Load, TurnId
from p2pdiloco.tasks.rl.episodes import Answer, Episode
from p2pdiloco_bootstrap.membership import certificate, gate
from p2pdiloco_bootstrap.membership.identity import Identity, verify, verify_with_key
from p2pdiloco_daemon.training.rl.dispatch import turn_wire

OWNER, MEMBER, INVITE_KEY, BOOTSTRAP_PEER = (
    Identity.from_secret(bytes([n]) * 32) for n in range(4)
)
PEER = PeerId(MEMBER.peer_id)
RUN, DIGEST, NOW = "1" * 32, "2" * 64, 1_700_000_000
ADDRESS = f"/ip4/192.0.2.7/tcp/7441/p2p/{PEER}"
TRANSPORTS = ("/ip6/2001:db8::1/tcp/1", "/dns4/example.org/tcp/7441", f"{ADDRESS}/p2p-circuit")
VALUES = np.random.default_rng(0).standard_normal(301, np.float32)


class MemberSigner:
    def sign(self, data: bytes) -> bytes:
        return MEMBER.sign(data)

    def verify(self, peer: PeerId, data: bytes, signature: bytes) -> bool:
        return verify(peer, data, signature)

    def verify_with_key(self, public_key: str, data: bytes, signature: bytes) -> bool:
        return verify_with_key(public_key, data, signature)


def empty_log() -> orders.OrderLog:
    return orders.OrderLog(RUN, RUN, PeerId(OWNER.peer_id), verify)


LOG = empty_log()
ORDERS = (
    LOG.issue(orders.Amendment(1e-3, 0.02, 0.7, 10**9, 3), NOW, OWNER.sign),
    LOG.issue(orders.Revocation((PEER,), (DIGEST,), (orders.fingerprint(PEER),)), NOW, OWNER.sign),
    LOG.issue(orders.Finish(), NOW, OWNER.sign),
)

_GRANT = certificate.make_grant(OWNER, RUN, INVITE_KEY.public_key, NOW + 60)
_NEWCOMER = certificate.make_certificate(RUN, _GRANT, INVITE_KEY, PEER)
_COUNTERSIGNATURE = _NEWCOMER.countersign(BOOTSTRAP_PEER, NOW)
_SPONSOR = certificate.bootstrap_peer_certificate(OWNER, RUN, BOOTSTRAP_PEER.peer_id)
CERTIFICATES = (_NEWCOMER, _NEWCOMER.extended(_COUNTERSIGNATURE, _SPONSOR))
HELLOS = tuple(
    gate.Hello(
        certificate=each.pack(),
        protocol=wire.PROTOCOL_VERSION,
        run=gate.HeldRun(RUN, 1),
        orders=(1, 2),
        revocations=3,
    )
    for each in CERTIFICATES
)
VERDICTS = (gate.Verdict(None, _COUNTERSIGNATURE, ORDERS), gate.Verdict("a revoked member"))

_ATTESTATION = Attestation(DIGEST, 1000, bytes(64))
_GROUP = GroupRecord(pack_members({PEER: 100}, DIGEST), bytes(64))
_PLAIN = Record(
    RUN, 0, 1, DIGEST, DIGEST, 9, DIGEST, (Contributor(PEER, 9, 3),), (), 0, 0, 9, "due", PEER
)
_ROBUST = replace(
    _PLAIN,
    contributors=(Contributor(PEER, 100, 10, _ATTESTATION),),
    refused=(Refused(PEER, "too late"),),
    progress=10,
    groups=(_GROUP,),
    amendment=ORDERS[0],
    is_final=True,
    density=0.25,
    norm=1.5,
    norm_limit=6.0,
    discounted=91,
)
RECORDS = tuple(record.signed(MemberSigner()) for record in (_PLAIN, _ROBUST))

_ROUND = RoundId(0, 1, 2, 3)
_HEADS, _SIGHTINGS = (wire.Head(1, DIGEST, 9),), (wire.Sighting(PEER, 1, 2),)
_HEARTBEAT = wire.Heartbeat(RUN, 4, 1, 2, "anna", True, 1.0, 0.5, 9.0, (3,), _HEADS, _SIGHTINGS)
MESSAGES: tuple[wire.Message, ...] = (
    replace(_HEARTBEAT, attempts=(1,), asks_for_time=(0,), is_owner=True, is_ending=True),
    replace(_HEARTBEAT, orders=(3, 7), suspicions=(Suspicion(PEER, "harmful"),), proofs=(5,)),
    wire.RoundOpened(_ROUND, DIGEST, upstream=PEER),
    wire.GroupOpened(_ROUND, DIGEST, 1, (PEER,)),
    wire.ContributionReady(_ROUND, 1, 10, 100, 1000, 0.5, group=_GROUP, attestation=_ATTESTATION),
    wire.RoundDeclined(_ROUND, "behind"),
    wire.Committed(RECORDS[0]),
    wire.Disputed(RECORDS[1]),
    wire.Ordered(ORDERS),
    wire.Left(incarnation=1),
    wire.Mixing((wire.Link(0, 1, "outer", "half", 0.5),)),
)

DRAFTS = (
    'name = "a"\n[sync]\nnum_fragments = 1\n[security]\nrobust = true\n',
    'name = "b"\n[sync]\nnum_fragments = 1\nstrategy = "gossip"\n[end]\ntokens = 1000000\n',
    'name = "c"\n[sync]\nnum_fragments = 1\n[rl]\n[inner]\nlearning_rate = 1e-3\n',
)
_GENESIS = GenesisSpec(
    num_parameters=6,
    tensors=(TensorLayout(name="w", shape=(2, 3), is_embedding=False),),
    state_digests=(DIGEST,),
    config={"model_type": "llama", "rms_norm_eps": 1e-6},
    manifest=Manifest(task="text"),
)
SPECS = tuple(parse_spec(draft, "a sample").with_genesis(_GENESIS) for draft in DRAFTS)
SIGNED_SPECS = tuple(
    SignedSpec(content, OWNER.public_key, OWNER.sign(bytes_to_sign(content)))
    for content in map(canonical_bytes, SPECS)
)

_ANSWERS = (Answer(1, (-0.5, -2.0), (3, 4)), Answer(4, (-0.25,), (4,)))
EPISODE = Episode(step=5, trajectory=1, tokens=(1, 2, 3, 4, 5), answers=_ANSWERS, reward=0.5)
_HELD = Held(TurnId(5, 1, 0), Holding.ACTING, 5)
_LOAD = Load(
    num_rows=2, cache_tokens=9, prefill_tokens_per_s=9.0, token_s=((1, 0.5),), held=(_HELD,)
)
TURNS = (
    turn_wire.Ask(1, _HELD.turn, b"history"),
    turn_wire.Withdraw(1),
    turn_wire.TurnResponse(1, _HELD, 2, b"episode"),
    turn_wire.TurnRefusal(1, "busy", True),
    turn_wire.LoadReport(3, _LOAD),
)
