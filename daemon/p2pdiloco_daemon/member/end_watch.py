"""Lets a member that still downloads hear of the run's end, and leave if it has come too late.

The *seal* is the bootstrap peer's statement that the run has ended, and with which model. A core
hears it in heartbeats, but starts only once the node has its files. Until then the node asks the
bootstrap peer, and keeps the answer in DIR/seal.json. It goes on downloading for as long as that
peer stays, because it can then still get the final model. After that, the node is *stranded*.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress

from pydantic import ValidationError

from p2pdiloco.node import Node
from p2pdiloco.protocol.ending import ABSENT_S
from p2pdiloco.protocol.state import Condition
from p2pdiloco.protocol.wire import MESSAGE_BYTES_MAX, SEAL, Seal
from p2pdiloco_daemon.network.client import Exchange
from p2pdiloco_daemon.storage.layout import SEAL_FILE
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.system.terminal import ESSENTIAL
from p2pdiloco_daemon.training.shell.finish import HOW_TO_FETCH
from p2pdiloco_daemon.training.shell.interface import Expected
from p2pdiloco_daemon.training.shell.node_content import SEAL_PATH

POLL_S = 2.0
"""The pause between two questions. `train` stays for longer than this after the seal."""
TOO_LATE = (
    f"the run is finished, and its owner left before this node had the final model. {HOW_TO_FETCH}"
)

_SAVED = SEAL_FILE.removesuffix(".json")

logger = logging.getLogger(__name__)


class EndWatch:
    """Asks the bootstrap peer `peer` for its seal, but only while it `is_connected`."""

    def __init__(
        self, exchange: Exchange, storage: NodeStorage, peer: str, is_connected: Callable[[], bool]
    ) -> None:
        self._exchange = exchange
        self._storage = storage
        self._peer = peer
        self._is_connected = is_connected
        self._seal: Seal | None = None
        """The last answer since this node started."""

    async def ask(self) -> None:
        """Keeps asking until cancelled."""
        while True:
            await asyncio.sleep(POLL_S)
            if self._is_connected():
                with suppress(*Expected, ValidationError):
                    answer = await self._exchange.get(self._peer, SEAL_PATH, MESSAGE_BYTES_MAX)
                    self._take(SEAL.validate_json(answer))

    def is_stranded(self) -> bool:
        """Returns whether the run has ended, and the bootstrap peer has gone."""
        return self._seal is not None and not self._is_connected()

    async def seal(self) -> Seal | None:
        """Returns the seal of which the node has heard in this start, or in an earlier one."""
        match await self._storage.disk.run(self._storage.load_json, _SAVED):
            case {"seal": saved} if self._seal is None:
                with suppress(ValidationError):
                    return SEAL.validate_python(saved)
        return self._seal

    def _take(self, seal: Seal | None) -> None:
        if seal == self._seal:
            return
        self._seal = seal
        self._storage.save_json(_SAVED, {"seal": SEAL.dump_python(seal, mode="json")})
        if seal:
            logger.info(
                "the run is finished; this node tries to get the final model while the owner is "
                "online",
                extra=ESSENTIAL,
            )


def is_core_stranded(node: Node) -> bool:
    """Returns whether the run has ended, and the node has no whole model and nobody to ask."""
    peer = node.config.bootstrap_peer
    if peer is None or node.condition is not Condition.FETCHING or node.read.is_alive(peer):
        return False
    is_receiving = any(fragment.is_catching_up for fragment in node.read.fragments())
    return node.read.progress().lacks_final_model and not is_receiving


async def until_too_late(is_stranded: Callable[[], bool]) -> None:
    """Returns once the node has been stranded for longer than a short outage would explain."""
    stranded_s = 0.0
    while stranded_s < ABSENT_S:
        await asyncio.sleep(POLL_S)
        stranded_s = stranded_s + POLL_S if is_stranded() else 0.0
