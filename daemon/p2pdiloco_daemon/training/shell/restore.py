"""Builds a node's core at its start, from the verified spec and from what its directory holds."""

import logging
import random
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from p2pdiloco.node import Node
from p2pdiloco.protocol.config import NodeConfig
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.credentials import Credential
from p2pdiloco.protocol.signed.lineage import Chain, Signer
from p2pdiloco.protocol.signed.orders import OrderLog
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco.strategies.settings import config_from_spec
from p2pdiloco_bootstrap.membership import identity as identities
from p2pdiloco_bootstrap.membership.addresses import split_peer
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.storage.genesis_states import SeededGenesis
from p2pdiloco_daemon.storage.node_directory import NodeDirectory
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.training.shell.node_shell import SAVED_NODE, read_names, saved

INCARNATION_MAX = 1 << 53
"""No clock or restart count comes near this, so a larger saved value is corrupt."""

logger = logging.getLogger(__name__)


class _Signer:
    """Signs with this node's key and verifies other peers' signatures, on behalf of the core."""

    def __init__(self, identity: Identity) -> None:
        self._identity = identity

    def sign(self, data: bytes) -> bytes:
        return self._identity.sign(data)

    def verify(self, peer: PeerId, data: bytes, signature: bytes) -> bool:
        return identities.verify(peer, data, signature)

    def verify_with_key(self, public_key: str, data: bytes, signature: bytes) -> bool:
        return identities.verify_with_key(public_key, data, signature)


def restore_node(
    storage: NodeStorage,
    signed: SignedSpec,
    identity: Identity,
    node_dir: NodeDirectory,
    now: float,
    orders: OrderLog,
    is_owner: bool = False,
    has_learner: bool = True,
    name: str | None = None,
    wants_credit: bool = False,
    credential: Credential | None = None,
) -> Node:
    """Builds the core from the logs and the ledger on disk.

    This blocks. `name` must have passed `checked_name`.
    """
    spec = signed.spec
    signer = _Signer(identity)
    storage.me = PeerId(identity.peer_id)
    storage.seeded = SeededGenesis(spec)
    config = config_from_spec(spec, signed.run_id, storage.me)
    chains = storage.resume(
        signed.run_id, config.genesis_digests, signer, unvouched=spec.sync.gossips
    )
    kept = storage.load_json(SAVED_NODE)
    if not isinstance(kept, dict):
        if kept is not None:
            logger.warning("the saved ledger is damaged (%.80r), so a new one is started", kept)
        kept = {}
    donors = (PeerId(split_peer(address)[1]) for address in node_dir.bootstraps)
    config = replace(
        config,
        name=name or config.name,
        incarnation=next_incarnation(kept.get("incarnation"), time.time()),
        genesis_donors=tuple(dict.fromkeys(donors)),
        is_owner=is_owner,
        has_learner=has_learner,
        wants_credit=wants_credit,
        credential=credential,
        owner=signed.owner,
    )
    node = _restore_ledger(config, signer, now, chains, kept.get("core"), orders)
    storage.member_names = read_names(kept.get("names"))
    storage.store.save_json(SAVED_NODE, saved(node, storage.member_names))
    return node


def next_incarnation(before: object, now: float) -> int:
    """Returns the incarnation for this start, which is above the saved one, `before`.

    Peers ignore an incarnation that is older than the last one they saw. The result is therefore at
    least the wall clock, `now`, which also works if the saved file was lost.
    """
    match before:
        case int(last) if 0 <= last < INCARNATION_MAX:
            return max(last + 1, int(now))
        case _:
            return int(now)


def _restore_ledger(
    config: NodeConfig,
    signer: Signer,
    now: float,
    chains: Sequence[Chain | None],
    core: Mapping[str, Any] | None,
    orders: OrderLog,
) -> Node:
    """Builds the core with the saved ledger, or with a new one if that cannot be read."""
    try:
        return Node(config, signer, random.Random(), now, chains, core, orders=orders)
    except (KeyError, TypeError, ValueError, AttributeError, OverflowError) as error:
        logger.warning("the saved ledger is damaged (%r), so a new one is started", error)
        return Node(config, signer, random.Random(), now, chains, orders=orders)
