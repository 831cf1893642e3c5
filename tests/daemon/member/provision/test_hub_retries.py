"""A hub that fails is waited for, and is asked again for the next file."""

import asyncio
import re
import time
from collections.abc import Iterator
from email.utils import formatdate

import pytest
from local_hub import TOKEN, LocalHub, local_hub

from p2pdiloco.spec import RunFile
from p2pdiloco_daemon.member.provision import hub_files
from p2pdiloco_daemon.member.provision.hub_process import retry_after_s
from tests.daemon.member.provision.test_provision import (
    CONTENT,
    DIGESTS,
    SMALL,
    SPEC,
    WEIGHTS,
    Swarm,
    use_hub,
)
from tests.daemon.member.provision.test_provision import swarm as swarm

pytestmark = [pytest.mark.loopback, pytest.mark.timeout(180)]

FIRST, SECOND = "model.safetensors", "other.safetensors"


@pytest.fixture
def hub(swarm: Swarm, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalHub]:
    monkeypatch.setattr(hub_files, "HUB_ANSWER_S", 100.0)
    monkeypatch.setattr(hub_files, "HUB_RETRY_S", (0.01, 0.01))
    swarm.offer("first")
    with local_hub() as running:
        running.published["some/model"] = {FIRST: CONTENT[WEIGHTS], SECOND: CONTENT[SMALL[2]]}
        use_hub(running.url, swarm, monkeypatch)
        yield running


def add_second_file(swarm: Swarm) -> None:
    second = RunFile(name=f"base/{SECOND}", num_bytes=900, sha256=DIGESTS[SMALL[2]])
    manifest = SPEC.manifest.model_copy(update={"files": (*SPEC.manifest.files, second)})
    genesis = SPEC.genesis.model_copy(update={"manifest": manifest})
    swarm.spec = SPEC.model_copy(update={"genesis": genesis})


def test_a_busy_hub_is_waited_for_and_a_broken_download_resumed(
    swarm: Swarm, hub: LocalHub
) -> None:
    cut_off = (200, {"Content-Length": "50500"}, CONTENT[WEIGHTS][:20_000])
    hub.failures[FIRST] = [(429, {"Retry-After": "1"}, b""), cut_off]
    asyncio.run(swarm.join_despite("(HTTP 429). Next try in 1 s", lambda: None))
    assert swarm.holds(WEIGHTS) and hub.sent[FIRST] == 30_500
    assert swarm.report.files.base_source == "from the hub (some/model)"


@pytest.mark.exhaustive
def test_a_file_that_fails_does_not_send_the_next_to_the_peers(
    swarm: Swarm, hub: LocalHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hub_files, "HUB_PATIENCE_S", 0.0)
    add_second_file(swarm)
    hub.failures[FIRST] = [(503, {}, b"")]
    asyncio.run(swarm.join())
    assert swarm.holds(WEIGHTS) and hub.sent == {SECOND: 900}


def test_a_pause_beyond_the_patience_is_spent_with_the_peers(swarm: Swarm, hub: LocalHub) -> None:
    add_second_file(swarm)
    hub.failures[FIRST] = [(429, {"Retry-After": "3600"}, b"")]
    asyncio.run(swarm.join())
    assert swarm.holds(WEIGHTS) and not hub.sent
    assert "asked for a pause" in swarm.report.files.base_source


@pytest.mark.parametrize(
    ("token", "told"),
    [
        ("", "accept its licence.*hf auth login.*20 Mbit/s needs 1 s for the 5.*faster"),
        (TOKEN, "^from the hub"),
    ],
)
def test_a_gated_model_says_what_to_do(
    swarm: Swarm, hub: LocalHub, monkeypatch: pytest.MonkeyPatch, token: str, told: str
) -> None:
    monkeypatch.setenv("HF_TOKEN", token)
    hub.gated.add("some/model")
    asyncio.run(swarm.join())
    assert swarm.holds(WEIGHTS) and re.search(told, swarm.report.files.base_source)


def test_every_form_of_a_pause_is_understood(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "time", lambda: 1000.0)
    assert retry_after_s({"Retry-After": " 12"}) == 12
    assert retry_after_s({"Retry-After": formatdate(1090, usegmt=True)}) == 90
    assert retry_after_s({"RateLimit": '"resolvers";r=0;t=55'}) == 55
    assert retry_after_s({"RateLimit": '"resolvers";r=9;t=55', "Retry-After": "soon"}) == 0
