"""A member's results reach the bootstrap peer as they are, or not at all."""

import asyncio
import json
from dataclasses import replace
from math import inf, nan
from typing import Any

import pytest

from p2pdiloco.errors import PeerError
from p2pdiloco.tasks.rl.outages import Outage
from p2pdiloco_daemon.training.learner.messages import ShareProcessed
from p2pdiloco_daemon.training.rl.results import Results, fetch_results

SHARE = ShareProcessed(4, 8, 4, 0, 0.5, inf, -0.1, 0, 3, 120, 2, 1, "0.5 None")


def fetched(body: str) -> Results:
    class Peer:
        async def get(self, *_arguments: object) -> bytearray:
            return bytearray(body.encode())

    return asyncio.run(fetch_results(Peer(), "peer", 0, 0))


def test_an_honest_share_arrives_also_with_an_infinite_drift() -> None:
    assert list(fetched(Results(shares=[SHARE]).model_dump_json()).shares) == [SHARE]


@pytest.mark.parametrize(
    "changes",
    [
        {"reward": nan},
        {"scores": "1 inf"},
        {"scores": "<b>"},
        {"num_failed": 9},
        {"num_tokens": 10**400},
        {"num_dropped": -1},
        {"num_groups_alike": 3},
    ],
)
def test_figures_that_no_share_has_are_refused(changes: dict[str, Any]) -> None:
    with pytest.raises(PeerError):
        fetched(Results(shares=[replace(SHARE, **changes)]).model_dump_json())


@pytest.mark.parametrize("reason", ["\x1b[2J", "two\nlines", "x" * 1000])
def test_an_outage_is_a_line_of_plain_text(reason: str) -> None:
    assert fetched(Results(outage=Outage(1, "down")).model_dump_json()).outage == Outage(1, "down")
    with pytest.raises(PeerError):
        fetched(json.dumps({"outage": {"num_tries": 1, "reason": reason}}))


@pytest.mark.parametrize("body", ["", "[]", '{"shares": [{}]}', '{"episodes": [1]}'])
def test_a_malformed_body_is_refused(body: str) -> None:
    with pytest.raises(PeerError):
        fetched(body)
