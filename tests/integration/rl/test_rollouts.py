"""A real node trains and generates: answers, newer policies, a killed worker, a clean end."""

import asyncio
import json
import signal
import tempfile
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.harness.daemons import PATIENCE_S, BootstrapProcess, NodeProcess, wait_until
from benchmarks.harness.small_run import FIXED_ROUNDS
from p2pdiloco_bootstrap.libp2p.host import open_host
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_bootstrap.libp2p.transport.streams import peer_url
from p2pdiloco_bootstrap.membership.gate import Gate, HeldRun
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import parse_invite
from p2pdiloco_daemon.status.api_routes import COMPLETIONS_PATH
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.storage.order_file import empty_log

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.timeout(1800)]

PACED = FIXED_ROUNDS + 'pacing = "pressure-gate"\nslack_steps = 4\n'


@pytest.fixture(scope="module")
def boot(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BootstrapProcess]:
    first = BootstrapProcess(tmp_path_factory.mktemp("rollouts"), spec=PACED)
    try:
        yield first
    finally:
        first.end()


@pytest.fixture(scope="module")
def node(boot: BootstrapProcess) -> Iterator[NodeProcess]:
    serving = NodeProcess(boot.directory.with_name("node"), boot.invite, options=["--serve"])
    try:
        wait_until("the worker to serve", lambda: state_of(serving) == "serving")
        yield serving
    finally:
        serving.end()


def state_of(node: NodeProcess) -> str | None:
    status = node.status()
    rollouts = status["rollouts"] if status else None
    return rollouts["state"] if rollouts else None


def ask(node: NodeProcess, **body: object) -> list[str]:
    """The lines of the answer; HTTPError for anything but 200."""
    question = {"prompt": "In the ", "max_tokens": 8, **body}
    request = urllib.request.Request(
        node.page + COMPLETIONS_PATH,
        data=json.dumps(question).encode(),
        headers={"Content-Type": "application/json"},
    )
    return node.ask(request).decode().splitlines()


def refusal(node: NodeProcess, **body: object) -> tuple[int, str]:
    with pytest.raises(urllib.error.HTTPError) as caught:
        ask(node, **body)
    with caught.value as error:
        return error.code, json.loads(error.read())["error"]["message"]


def choice_of(node: NodeProcess, **body: object) -> JsonObject:
    [line] = ask(node, **body)
    choice: JsonObject = json.loads(line)["choices"][0]
    return choice


@pytest.mark.essential
def test_a_training_node_answers(node: NodeProcess) -> None:
    choice = choice_of(node, seed=1, logprobs=0)
    assert choice["finish_reason"] == "length"
    assert len(choice["token_ids"]) == len(choice["logprobs"]["token_logprobs"]) == 8

    def is_told() -> bool:  # tokens are told of with the next load
        rollouts = node.get()["rollouts"]
        return bool(rollouts["served"] and rollouts["tokens"] >= 8)

    wait_until("the page to say so", is_told)


@pytest.mark.exhaustive
def test_what_a_node_answers_presses_on_its_pacing(node: NodeProcess) -> None:
    def presses() -> bool:
        choice_of(node, max_tokens=20)
        return bool(node.get()["pacing"]["pressure"]["serving"] > 0)

    wait_until("answers to count as serving", presses)


@pytest.mark.exhaustive
def test_pacing_learns_from_what_a_node_answers(node: NodeProcess) -> None:
    def has_learnt() -> bool:
        choice_of(node)
        pacing = node.get()["pacing"]
        return bool(pacing["answers_total"] and pacing["target_s"])

    wait_until("answers to be learnt from", has_learnt)


def test_another_peer_is_answered_over_the_network(
    boot: BootstrapProcess, node: NodeProcess
) -> None:
    url = peer_url(node.get()["peer_id"], COMPLETIONS_PATH)
    run_id = node.get()["run"]["id"]
    question = {"prompt": "In the ", "max_tokens": 8, "stream": True}

    async def ask_as_peer(directory: Path) -> str:
        invite, me = (
            parse_invite(boot.invite, time.time()),
            Identity.load_or_create(directory / "key"),
        )
        orders = empty_log(invite.membership_id, invite.owner)
        gate = Gate(me, invite.owner, invite.certificate_for(me.peer_id), orders)
        gate.hold(HeldRun(run_id, 0))
        options = HostOptions(
            identity_path=directory / "key",
            listen=("127.0.0.1", 0),
            bootstraps=invite.bootstraps,
            gate=gate,
        )
        async with (
            asyncio.timeout(PATIENCE_S),
            open_host(options) as host,
            host.session().post(url, json=question) as response,
        ):
            return await response.text()

    with tempfile.TemporaryDirectory() as directory:
        answer = asyncio.run(ask_as_peer(Path(directory)))
    *_, end, done = answer.strip().split("\n\n")
    assert json.loads(end.removeprefix("data: "))["usage"]["completion_tokens"] == 8
    assert done == "data: [DONE]"


def test_answers_come_from_newer_and_newer_policies(node: NodeProcess) -> None:
    first = choice_of(node)["policy_versions"][-1]

    def newer() -> bool:
        *_, end, done = [line for line in ask(node, stream=True) if line]
        assert done == "data: [DONE]"
        events = json.loads(end.removeprefix("data: "))
        return bool(events["usage"]["completion_tokens"] == 8 and version() > first)

    def version() -> int:
        number: int = choice_of(node, max_tokens=1)["policy_versions"][0]
        return number

    wait_until("a newer policy", newer)
    assert node.get()["learner"]["restarts"] == 0


def test_wrong_questions_are_refused_with_a_sentence(node: NodeProcess) -> None:
    [model] = json.loads(node.ask(urllib.request.Request(node.page + "/v1/models")))["data"]
    context = model["max_model_len"]
    status, sentence = refusal(node, max_tokens=context - 6)
    assert status == 400
    assert f"length is {context} tokens on this node; the prompt has 7" in sentence
    assert refusal(node, prompt=[256])[0] == 400
    assert refusal(node, temperature=-1)[0] == 400


def test_a_killed_worker_is_told_of_and_comes_back(node: NodeProcess) -> None:
    worker = wait_until("a worker", node.rollout_worker)
    worker.send_signal(signal.SIGSTOP)
    told: list[tuple[int, str]] = []
    asking = threading.Thread(target=lambda: told.append(refusal(node)))
    asking.start()
    worker.kill()
    asking.join(PATIENCE_S)
    [(status, sentence)] = told
    assert status == 503
    assert "SIGKILL" in sentence or "is starting" in sentence
    wait_until("the worker to be back", lambda: state_of(node) == "serving")
    assert node.get()["rollouts"]["restarts"] == 1
    assert len(choice_of(node)["token_ids"]) == 8
    assert node.get()["learner"]["restarts"] == 1, "they share a process"


def test_nothing_is_left_of_a_node_that_serves(node: NodeProcess) -> None:
    node.leave()
    assert node.process.returncode == 0
    assert node.left_nothing()
    assert "Traceback" not in node.words()
