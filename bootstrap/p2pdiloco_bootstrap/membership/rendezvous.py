"""The rendezvous: where a member asks an owner's machine for the invites to its later runs.

Each run has a membership of its own, so nothing of one run admits anybody to another. The
rendezvous is a second peer on the owner's machine, whose key and port stay the same from run to
run. A member shows it the certificate of an earlier run, and gets the invites that the owner has
made for the same person. The question and the answer are one line of JSON each.
"""

from collections.abc import Iterable
from typing import Annotated, NamedTuple

from pydantic import BaseModel, Field

from p2pdiloco_bootstrap.membership.certificate import CERTIFICATE_BYTES_MAX
from p2pdiloco_bootstrap.membership.identity import public_key_of

RENDEZVOUS_PROTOCOL = "/p2pdiloco/rendezvous/1"

EXCHANGE_TIMEOUT_S = 8.0
"""The time limit of a question and its answer. A host disconnects a stranger after this long."""

OFFERS_MAX = 6
"""The most runs in an answer. So many of the longest invites fit into the line that is read."""


class Rendezvous(NamedTuple):
    """The peer id of an owner's rendezvous, and its port at each of the owner's addresses."""

    peer: str
    port: int

    def addresses(self, bootstraps: Iterable[str]) -> dict[str, str]:
        """Returns its multiaddrs by host, given those of the owner's bootstrap peer."""
        found = {}
        for address in bootstraps:
            match address.split("/"):
                case ["", kind, host, "tcp", _, "p2p", _]:
                    found[host] = f"/{kind}/{host}/tcp/{self.port}"
        return found


class Question(BaseModel, frozen=True):
    """What a member sends. The connection proves that it is the peer of the certificate."""

    certificate: Annotated[str, Field(max_length=2 * CERTIFICATE_BYTES_MAX)]
    """The packed certificate of any earlier run, in hex."""
    is_disk_full: bool = False
    """Whether the member cannot even begin a run, and so cannot report that in the run."""


class Offer(BaseModel, frozen=True):
    """A run that is being served, and for which the owner has named the person who asks."""

    invite: str
    is_open: bool
    """Whether it takes newcomers to train with. A run that is ending does not."""


class Answer(BaseModel, frozen=True):
    """What the rendezvous tells the member."""

    is_member: bool
    offers: Annotated[tuple[Offer, ...], Field(max_length=OFFERS_MAX)] = ()
    """The run that has begun first comes first."""


def valid_rendezvous(stored: object) -> Rendezvous | None:
    """Returns the rendezvous in an invite or a file, or None if it is missing or malformed."""
    match stored:
        case [str(peer), int(port)] if public_key_of(peer) and 0 < port < 1 << 16:
            return Rendezvous(peer, port)
    return None
