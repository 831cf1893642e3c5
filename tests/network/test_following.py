"""`join --follow` between homes behind NATs, of which the owner's changes its address."""

from contextlib import ExitStack
from pathlib import Path

import pytest
from required_lab import required_lab
from three_runs import FRIENDS, play

from benchmarks.harness.friends import Home
from benchmarks.harness.network.stand_in_relay import running_stand_in
from p2pdiloco_bootstrap.membership.relay_urls import RELAYS_VARIABLE

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.exhaustive]


@pytest.mark.timeout(1200)
def test_friends_behind_nats_take_only_the_runs_that_name_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with required_lab() as lab, ExitStack() as stack:
        relay = stack.enter_context(running_stand_in(lab.public("relay")))
        monkeypatch.setenv(RELAYS_VARIABLE, ",".join(relay.urls))
        machine = lab.behind_nat("me")
        homes = {
            name: Home(tmp_path / name, stack, lab.behind_nat(name, symmetric=name == "ben"))
            for name in FRIENDS
        }
        play(Home(tmp_path / "me", stack, machine), homes, lambda: lab.move(machine))
