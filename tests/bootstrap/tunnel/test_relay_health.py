"""Which relays a tunnel uses, and how often it checks them, second by second."""

from itertools import pairwise

import pytest

from p2pdiloco_bootstrap.tunnel.relay_health import (
    CONNECT_S,
    HOME_CHECK_S,
    NOT_CONNECTED,
    RETRY_S,
    URGENT_CHECK_S,
    RelayHealth,
)

URLS = ("a", "b", "c", "d")


class Endpoint:
    """Chooses the first usable relay, as iroh chooses the nearest."""

    def __init__(self, failing_checks: str = "", failing_iroh: str = "") -> None:
        self.failing_checks = failing_checks
        self.failing_iroh = failing_iroh
        self.dropping = ""
        """The relays to which iroh connects, but which pass nothing on for it."""
        self.is_silent = False
        self.num_trials = 0
        self.health = RelayHealth({})
        self.health.set_relays(URLS)
        self.checked_at: dict[str, list[int]] = {url: [] for url in URLS}
        self.homes: list[str | None] = []

    def run(self, seconds: float) -> str | None:
        for _ in range(round(seconds)):
            now = len(self.homes)
            for url in self.health.due(now):
                self.checked_at[url].append(now)
                fault = "it fails" if url in self.failing_checks else None
                self.health.note_check(url, fault, now, self.is_silent and not fault)
                if self.health.needs_trial(url, now):
                    self.num_trials += 1
                    self.health.note_trial(url, url not in self.failing_iroh + self.dropping, now)
            chosen = min(self.health.usable())
            self.health.note_home(chosen, chosen not in self.failing_iroh, now)
            self.homes.append(self.health.home)
        return self.health.home

    def pauses(self, url: str) -> list[int]:
        return [later - earlier for earlier, later in pairwise(self.checked_at[url])]


def test_of_working_relays_only_the_home_is_checked_again() -> None:
    endpoint = Endpoint()
    assert endpoint.run(3600) == "a"
    assert set(endpoint.pauses("a")) == {HOME_CHECK_S} and endpoint.pauses("b") == []
    assert endpoint.num_trials == 0


@pytest.mark.parametrize(("checks", "iroh"), [("abc", "abc"), ("abc", ""), ("", "abc")])
def test_the_last_working_relay_becomes_the_home_however_the_others_fail(
    checks: str, iroh: str
) -> None:
    endpoint = Endpoint()
    endpoint.run(100)
    endpoint.failing_checks, endpoint.failing_iroh = checks, iroh
    endpoint.dropping = "abc"
    endpoint.run(HOME_CHECK_S)
    assert "d" in endpoint.homes
    endpoint.run(3600)
    assert set(endpoint.homes[-3600:]) == {"d"}


def test_a_failed_relay_is_checked_less_and_less_often_and_used_once_it_works() -> None:
    endpoint = Endpoint("a", "a")
    assert endpoint.run(2200) == "b"
    assert endpoint.pauses("a") == [15, 30, 60, 120, 240, 480, 600, 600]
    endpoint.failing_checks = endpoint.failing_iroh = ""
    assert endpoint.run(RETRY_S[1]) == "a" and not endpoint.health.faults


@pytest.mark.parametrize("failing_checks", ["a", "d", "abc", "abcd"])
def test_a_relay_that_works_for_iroh_is_never_set_aside(failing_checks: str) -> None:
    endpoint = Endpoint(failing_checks)
    for _ in range(1000):
        assert endpoint.run(1) == "a" and not endpoint.health.faults
        assert set(endpoint.health.client_faults) == set(failing_checks)
    endpoint.failing_checks = ""
    endpoint.run(RETRY_S[1])
    assert not endpoint.health.client_faults


def test_relays_are_judged_even_if_our_client_never_works() -> None:
    endpoint = Endpoint("abcd", "abcd")
    endpoint.run(3600)
    endpoint.failing_iroh = "b"
    assert endpoint.run(RETRY_S[0] + 1) == "a" and set(endpoint.health.faults) == {"b"}
    endpoint.failing_iroh = "ab"
    assert endpoint.run(CONNECT_S + 2) == "c"


def test_an_offline_machine_makes_few_trials() -> None:
    endpoint = Endpoint("abcd", "abcd")
    endpoint.run(3600)
    assert endpoint.num_trials <= 11 * len(URLS)


def test_a_relay_at_which_a_search_fails_is_checked_again() -> None:
    endpoint = Endpoint()
    endpoint.run(100)
    endpoint.failing_checks = "d"
    endpoint.health.note_failed_search("d")
    endpoint.run(1)
    assert set(endpoint.health.client_faults) == {"d"}


def test_a_home_relay_that_passes_checks_but_carries_no_link_stays_aside() -> None:
    endpoint = Endpoint()
    endpoint.dropping = "a"
    endpoint.is_silent = True
    endpoint.run(HOME_CHECK_S + 1)
    endpoint.is_silent = False
    endpoint.run(3600)
    assert set(endpoint.homes[-3600:]) == {"b"}


@pytest.mark.parametrize("still_failing", ["", "abc"])
def test_a_long_outage_ends_soon_after_any_relay_is_back(still_failing: str) -> None:
    endpoint = Endpoint("abcd", "abcd")
    assert endpoint.run(7200) is None
    endpoint.failing_checks = endpoint.failing_iroh = still_failing
    assert endpoint.run(URGENT_CHECK_S + 1)
    endpoint.run(HOME_CHECK_S)
    assert set(endpoint.health.faults) == set(still_failing)


def test_relays_that_only_iroh_cannot_reach_are_explained() -> None:
    health = RelayHealth({})
    health.set_relays(URLS)
    for now in (0, CONNECT_S):
        assert not health.faults
        health.note_home(None, False, now)
    assert health.faults == dict.fromkeys(URLS, NOT_CONNECTED)


def test_a_silent_endpoint_is_blamed_only_while_its_relay_works() -> None:
    endpoint = Endpoint()
    endpoint.is_silent = True
    endpoint.run(HOME_CHECK_S + 1)
    assert endpoint.health.is_unreachable and not endpoint.health.faults
    endpoint.failing_checks = "abcd"
    endpoint.run(URGENT_CHECK_S)
    assert not endpoint.health.is_unreachable


def test_a_new_process_avoids_the_relays_that_failed_before() -> None:
    health = RelayHealth({"a": "it fails", "no longer named": "it fails"})
    health.set_relays(URLS)
    assert health.usable() == set("bcd") and health.due(0) == list(URLS)
