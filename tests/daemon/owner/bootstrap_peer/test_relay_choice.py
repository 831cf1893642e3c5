"""A new run meets at the public relays unasked, and no other run contacts a third party."""

from typing import Any

import pytest

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.membership.relay_urls import OWN_RELAYS, PUBLIC_RELAYS, RELAYS_VARIABLE
from p2pdiloco_daemon.owner.bootstrap_peer.relay_choice import RelayChoice, choose_relays

OURS = "https://relay.example.org/"


@pytest.fixture(autouse=True)
def _as_for_a_user(monkeypatch: pytest.MonkeyPatch) -> None:
    """No host is started here, so nothing is contacted."""
    monkeypatch.delenv(RELAYS_VARIABLE)


def choose(*asked: str, **facts: Any) -> RelayChoice:
    usual = {"listen_host": "0.0.0.0", "upnp": True, "has_tickets": False}
    return choose_relays(asked, **(usual | facts))


def test_a_new_run_uses_the_public_relays_and_says_so_in_one_line() -> None:
    assert choose().names == PUBLIC_RELAYS
    [line] = (choose().notice() or "").splitlines()
    assert all(words in line for words in ("public relays", "sees addresses", "--meet-at", "none"))


@pytest.mark.parametrize("facts", [{"listen_host": "127.0.0.1"}, {"upnp": False}], ids=str)
def test_other_runs_use_them_only_if_the_owner_asks(facts: dict[str, Any]) -> None:
    assert choose(**facts).names == ()
    assert choose("public", **facts).names == PUBLIC_RELAYS


def test_a_run_with_a_relay_of_its_own_meets_there() -> None:
    assert choose(has_tickets=True).names == (OWN_RELAYS,)


def test_the_owner_can_name_other_relays_or_none() -> None:
    assert choose(OURS, OWN_RELAYS).names == (OURS, OWN_RELAYS)
    assert "relay.example.org" in (choose(OURS).notice() or "")
    assert choose("none") == RelayChoice()
    with pytest.raises(UserError, match="contradicts"):
        choose("none", OURS)


def test_the_variable_rules_out_the_default(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(RELAYS_VARIABLE, "none")
    assert choose() == choose(has_tickets=True) == RelayChoice()
    with pytest.raises(UserError, match=RELAYS_VARIABLE):
        choose("public")
