"""A node plans for the lowest of its uplink and its shares of relays."""

from p2pdiloco.bandwidth.relay_share import RelayLoad, UsableUplink


def anns(measured_mb_s: float, relay_mb_s: float) -> UsableUplink:
    """Returns Ann's uplink. She reaches Bob by the run's own relay, and Cyd by a free one."""
    usable = UsableUplink("ann")
    usable.measured_mb_s = measured_mb_s
    load = RelayLoad(uplink=1e6 * relay_mb_s, users=frozenset({"ann", "bob"}), is_dedicated=True)
    usable.take_routes({"bob": ["own"], "cyd": ["free"]}, {"own": load}, (), ["free"])
    return usable


def test_the_narrowest_link_sets_the_rate() -> None:
    assert anns(0.25, relay_mb_s=2).mb_s == 0.25
    assert anns(5, relay_mb_s=0.5).mb_s == 0.5
    assert anns(5, relay_mb_s=2).mb_s == 1
    assert anns(0, relay_mb_s=2).mb_s == 1


def test_only_the_first_measurement_passes_the_limiting_relay() -> None:
    assert anns(0, relay_mb_s=0.5).may_probe("bob")
    assert not anns(5, relay_mb_s=0.5).may_probe("bob")
    assert anns(5, relay_mb_s=2).may_probe("bob")


def test_only_a_far_slower_member_is_too_slow_to_probe() -> None:
    usable = anns(1, relay_mb_s=2)
    assert [usable.is_too_slow(mb_s) for mb_s in (0, 0.01, 0.05)] == [False, True, False]
