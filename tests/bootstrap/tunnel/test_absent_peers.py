"""How often a peer that does not answer is dialed."""

from itertools import pairwise

import pytest

from p2pdiloco_bootstrap.tunnel.messages import DIAL_TIMEOUT_S
from p2pdiloco_bootstrap.tunnel.retries import AbsentPeers


def intervals_between_dials(asking_every_s: float) -> list[float]:
    absent = AbsentPeers()
    dialed_at = []
    now = 0.0
    while now < 7200:
        if absent.may_dial("ann", now):
            dialed_at.append(now)
            now += DIAL_TIMEOUT_S
            absent.note_absent("ann", now)
        now += asking_every_s
    return [later - earlier for earlier, later in pairwise(dialed_at)]


def test_the_pause_grows_however_often_the_host_asks() -> None:
    assert intervals_between_dials(0.25)[:8] == [11, 12, 14, 18, 26, 30, 30, 30]


@pytest.mark.parametrize("asking_every_s", [1, 10, 19, 20])
def test_a_peer_that_returns_is_dialed_within_fifty_seconds(asking_every_s: float) -> None:
    assert max(intervals_between_dials(asking_every_s)) <= 50


def test_a_link_ends_the_pause_of_that_peer_only() -> None:
    absent = AbsentPeers()
    absent.note_absent("ann", 0)
    absent.note_absent("bob", 0)
    absent.note_link("ann")
    assert absent.may_dial("ann", 0) and "ann" not in absent
    assert not absent.may_dial("bob", 0) and "bob" in absent
