"""Signs the roster of a run on the members' own data, whenever it changes."""

import asyncio
import logging
from collections.abc import Collection

from p2pdiloco.node import Node
from p2pdiloco.protocol.presence.attendance import counted_tokens
from p2pdiloco.protocol.signed.orders import Roster
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeerOptions
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import Outage
from p2pdiloco_daemon.status.figures import plural

logger = logging.getLogger(__name__)


class RosterSigner:
    """Issues each roster as the owner's commands issue their orders, and reports new sizes."""

    def __init__(self, options: BootstrapPeerOptions, node: Node) -> None:
        spec = options.signed.spec
        orders = node.read.orders()
        assert spec.genesis
        self._options = options
        self._node = node
        self._sample_tokens = spec.genesis.epoch_tokens or 0
        self._signed = orders.roster
        self._outage = Outage("cannot save the roster of members")

    async def update(self, invited: Collection[str], downloading: Collection[str]) -> None:
        """Signs a new roster if one is due. The arguments are those of `next_roster`."""
        epochs = self._options.signed.spec.end.epochs
        roster = self._node.read.next_roster(invited, epochs, self._sample_tokens, downloading)
        if roster is None or roster == self._signed:  # The last one may be on its way to the core.
            return
        with self._outage:
            await asyncio.to_thread(self._options.issue, roster)
            self._report_sizes(roster)
            self._signed = roster

    def _report_sizes(self, roster: Roster) -> None:
        known = {each.invite: each.size for each in self._signed.entries}
        counted = counted_tokens(roster.entries, self._sample_tokens)
        for entry in roster.entries:
            if entry.size is None or entry.size == known.get(entry.invite):
                continue
            name = self._node.read.names_of([entry])
            news = f"{name} has announced {plural(entry.size.examples, 'example')}"
            if roster.end_tokens and counted[entry.invite] < entry.size.tokens:
                logger.warning(
                    "%s, far more data than the others, so an epoch counts only a part of it; "
                    "`p2pdiloco amend --epochs` lengthens the run",
                    news,
                )
            else:
                logger.info("%s", news)
