"""A ticket survives chats and mails, or the message says that it did not."""

import textwrap

import pytest

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import make_invite, read_invite
from p2pdiloco_bootstrap.membership.relay_ticket import PREFIX, RelayTicket, read_ticket, secret_of
from p2pdiloco_bootstrap.membership.tokens import mentions_invite

RELAY = Identity.from_secret(bytes(range(32)))
TICKET = RelayTicket(RELAY.peer_id, ("/ip4/44.128.1.2/tcp/8601",), secret_of(RELAY))
TEXT = str(TICKET)


@pytest.mark.parametrize(
    "pasted",
    [TEXT, f'"{TEXT}"', f"here: `{TEXT}`.", textwrap.fill(TEXT, 40), f"\ufeff{TEXT}\r\n"],
)
def test_a_pasted_ticket_is_read(pasted: str) -> None:
    assert read_ticket(pasted) == TICKET


def test_every_damage_is_noticed() -> None:
    for i in range(len(PREFIX), len(TEXT)):
        for damaged in (TEXT[:i], TEXT[:i] + ("B" if TEXT[i] == "A" else "A") + TEXT[i + 1 :]):
            with pytest.raises(UserError, match="damaged"):
                read_ticket(damaged)


def test_tickets_and_invites_are_told_apart() -> None:
    assert not mentions_invite(TEXT)
    with pytest.raises(UserError, match="bootstrap FILE --relay TICKET"):
        read_invite(TEXT)
    with pytest.raises(UserError, match="got an invite"):
        read_ticket(make_invite(RELAY, "run", TICKET.addresses, 2e9, Identity.generate()))
    with pytest.raises(UserError, match="that `p2pdiloco relay` prints"):
        read_ticket("203.0.113.7:8601")


def test_the_secret_is_not_logged() -> None:
    assert repr(TICKET.secret) not in repr(TICKET)
