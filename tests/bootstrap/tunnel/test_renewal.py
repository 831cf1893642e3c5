"""When a tunnel's process is replaced, second by second."""

from dataclasses import replace

import pytest

from p2pdiloco_bootstrap.tunnel.messages import LinkReport, Report
from p2pdiloco_bootstrap.tunnel.retries import Renewal

LINK = LinkReport(
    key="ann", relay=None, remote_address=None, relayed_s=0, round_trip_ms=1, local_addresses=()
)
WAITING = Report(home_relay="a")
LINKED = replace(WAITING, links=[LINK])
BUSY = replace(WAITING, links=[replace(LINK, relay="a")], is_unreachable=True)


def renewed_at(
    renewal: Renewal, report: Report, seconds: range, dials_fail: bool, has_relays: bool = True
) -> list[int]:
    times = []
    for now in seconds:
        if dials_fail:
            renewal.note_failed_dial()
        renewal.note_report(report, has_relays, now)
        if renewal.take_due(now):
            times.append(now)
    return times


@pytest.mark.parametrize(
    ("report", "dials_fail"),
    [(WAITING, True), (Report(), False), (replace(LINKED, is_unreachable=True), False)],
    ids=["every dial fails", "no home relay", "silent at its relay"],
)
def test_a_tunnel_that_reaches_nobody_is_renewed_less_and_less_often(
    report: Report, dials_fail: bool
) -> None:
    assert renewed_at(Renewal(), report, range(1000), dials_fail) == [45, 136, 317, 678]


@pytest.mark.parametrize(
    ("report", "dials_fail"),
    [(WAITING, False), (LINKED, True), (Report(links=[LINK]), True), (BUSY, False)],
    ids=["nobody to dial", "one peer is off", "a direct link outlasts the relays", "a busy relay"],
)
def test_other_tunnels_are_left_alone(report: Report, dials_fail: bool) -> None:
    assert renewed_at(Renewal(), report, range(1000), dials_fail) == []


def test_a_tunnel_without_relays_needs_no_home() -> None:
    assert renewed_at(Renewal(), Report(), range(1000), False, has_relays=False) == []


def test_the_patience_is_short_again_after_the_tunnel_has_worked() -> None:
    renewal = Renewal()
    renewed_at(renewal, WAITING, range(1000), True)
    renewed_at(renewal, LINKED, range(1000, 2000), False)
    assert renewed_at(renewal, WAITING, range(2000, 2100), True) == [2045]
