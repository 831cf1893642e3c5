"""Contacts: the members that an invite names, for a newcomer who cannot reach the owner."""

from typing import NamedTuple

from p2pdiloco_bootstrap.membership.identity import public_key_of

CONTACTS_MAX = 3
"""The most contacts in an invite. Each makes it 75 characters longer, or more with addresses."""

ADDRESSES_PER_CONTACT = 2

CONTACT_ADDRESS_BYTES_MAX = 100
"""Longer addresses are left out, so that a member cannot make invites too long to paste."""


class Contact(NamedTuple):
    """A member through which a newcomer can find the others."""

    peer: str
    addresses: tuple[str, ...] = ()
    """Its multiaddrs without `/p2p/PEER`. A tunnel needs none, since it is dialed by peer id."""


def valid_contacts(listed: object) -> tuple[Contact, ...]:
    """Returns the well-formed contacts in a list, cut to the limits above."""
    contacts = []
    for each in listed if isinstance(listed, list) else ():
        match each:
            case [str(peer), [*addresses]] if public_key_of(peer):
                usable = tuple(filter(_is_usable, addresses))
                contacts.append(Contact(peer, usable[:ADDRESSES_PER_CONTACT]))
    return tuple(contacts[:CONTACTS_MAX])


def _is_usable(address: object) -> bool:
    if not (isinstance(address, str) and address.isascii() and address.isprintable()):
        return False
    return len(address) <= CONTACT_ADDRESS_BYTES_MAX
