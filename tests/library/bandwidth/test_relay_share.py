"""The share of a relay's uplink that a member may plan for."""

from collections.abc import Iterable, Mapping

import pytest

from p2pdiloco.bandwidth.probe import CAPACITY_MAX
from p2pdiloco.bandwidth.relay_share import (
    FREE_RELAY_RATE,
    SHARE_MIN,
    SLOWDOWN_MAX,
    RelayLoad,
    Share,
    free_relay_share,
    tightest_share,
)

HOME = 1.25e6
OTHERS = ("bob", "cyd", "dan", "eve")
ALL = ("ann", *OTHERS)
RELAYED = dict.fromkeys(OTHERS, ("relay",))
DIRECT = dict.fromkeys(OTHERS, ())


def load(uplink: float, users: Iterable[str] = ALL, is_dedicated: bool = True) -> RelayLoad:
    return RelayLoad(uplink=uplink, users=frozenset(users), is_dedicated=is_dedicated)


def anns(
    relay: RelayLoad, routes: Mapping[str, tuple[str, ...]] = RELAYED, measured: float = HOME
) -> float | None:
    share = tightest_share("ann", measured, {"relay": relay}, routes)
    return share.rate if share else None


def test_five_homes_get_a_fifth_each_of_a_relay_in_a_sixth() -> None:
    share = tightest_share("ann", HOME, {"relay": load(HOME)}, RELAYED)
    assert share == Share(HOME / 5, "relay", HOME, 5)


def test_a_member_that_relays_keeps_as_much_as_it_gives_to_each() -> None:
    relay = load(HOME, is_dedicated=False)
    own = tightest_share("relay", HOME, {"relay": relay}, dict.fromkeys(ALL, ()))
    assert own and own.rate == anns(relay) == HOME / 6


def test_a_relay_has_its_uplink_back_when_its_users_have_left() -> None:
    assert not tightest_share("relay", HOME, {"relay": load(HOME, is_dedicated=False)}, {})


def test_only_the_relayed_part_of_the_traffic_counts() -> None:
    assert anns(load(HOME), DIRECT | {"eve": ("relay",)}) == pytest.approx(4 * HOME / 5)
    assert anns(load(HOME), DIRECT) is None


def test_of_two_relays_the_tighter_one_is_named() -> None:
    routes = RELAYED | dict.fromkeys(OTHERS[:2], ("other",))
    share = tightest_share("ann", HOME, {"relay": load(HOME), "other": load(HOME / 2)}, routes)
    assert share and (share.relay, share.rate) == ("other", HOME / 5)


def test_peers_whose_records_name_no_relay_count_if_we_reach_them_through_it() -> None:
    assert anns(load(HOME, users=["bob"])) == HOME / 5


@pytest.mark.parametrize("uplink", [0.0, 5 * HOME])
def test_a_relay_that_has_room_or_tells_nothing_is_no_limit(uplink: float) -> None:
    assert anns(load(uplink)) is None


def test_a_relay_too_fast_to_measure_does_not_slow_a_large_swarm() -> None:
    assert anns(load(CAPACITY_MAX, map(str, range(1000)))) is None


def test_a_share_holds_before_our_own_uplink_is_known() -> None:
    assert anns(load(HOME), measured=0.0) == HOME / 5


@pytest.mark.parametrize("lie", [load(1.0), load(HOME, map(str, range(10_000)))])
def test_no_claim_stalls_a_member(lie: RelayLoad) -> None:
    assert anns(lie) == HOME / SLOWDOWN_MAX
    assert anns(lie, measured=0.0) == SHARE_MIN


def test_one_false_user_takes_nothing_from_a_member() -> None:
    assert not tightest_share("ann", HOME, {"ann": load(HOME, ["bob"], False)}, DIRECT)


def test_a_member_plans_to_send_little_through_all_free_relays_together() -> None:
    free = ("https://east/", "https://west/")
    routes = {"ann": free[:1], "bob": free[1:], "cyd": (), "dan": ("own-relay",)}
    share = free_relay_share(2.5e6, routes, free)
    assert share and share.rate == 2 * FREE_RELAY_RATE
    assert free_relay_share(0.0, routes, free) == share, "an uplink that cannot be probed"
    assert free_relay_share(FREE_RELAY_RATE, routes, free) is None
    assert free_relay_share(2.5e6, {"cyd": (), "dan": ("own-relay",)}, free) is None


def test_a_relay_that_does_not_train_is_filled_by_what_its_users_send() -> None:
    """In a round of four, three contributions and three copies of the merge cross the relay."""
    loads = {"relay": RelayLoad(uplink=3e6, users=frozenset("abcd"), is_dedicated=False)}
    routes = {"relay": [], "b": ["relay"], "c": ["relay"], "d": ["relay"]}
    assert tightest_share("a", 3e6, loads, routes, observers={"relay"}).rate == 1e6
    assert tightest_share("a", 3e6, loads, routes).rate == 0.8e6
