"""Whoever lacks the page's token sees nothing of the data, and controls nothing."""

import asyncio
import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import aiohttp
import pytest

from p2pdiloco_daemon.status import view, whole_run
from p2pdiloco_daemon.status.app import ACTIONS, build_app, serving_page
from p2pdiloco_daemon.status.control import ACTION_HEADER, Control
from p2pdiloco_daemon.status.figures import Metric, Private, declared
from p2pdiloco_daemon.status.findings import Cause, Finding
from p2pdiloco_daemon.status.workers import Turn
from p2pdiloco_daemon.system.private_text import private
from tests.daemon.status.test_view import status

TOKEN = "0123456789abcdef" * 2
ROW = "a private row"


class Credentials(NamedTuple):
    query: str = ""
    authorization: str = ""


RIGHT = [Credentials(f"?token={TOKEN}"), Credentials(authorization=f"Bearer {TOKEN}")]
WRONG = [
    Credentials(),
    Credentials("?token="),
    Credentials(f"?token={TOKEN[:-1]}"),
    Credentials("?token=%C3%A4%FF"),
    Credentials(authorization="Bearer"),
    Credentials(authorization=f"Bearer {TOKEN}0"),
    Credentials(authorization=f"Basic {TOKEN}"),
]


def quoting_statuses() -> Iterator[view.Status]:
    """Yields a node's and a bootstrap peer's status, with `ROW` wherever data can turn up."""
    answer = whole_run.Answer(ROW, is_cut=False)
    sample = whole_run.Sample(ROW, answer, answer)
    turns = [Turn(number=0, prompt=ROW, answer=ROW)]
    worker = view.DispatchedWorker(
        peer="a", turns=1, tokens=1, cached_share=None, failures=1, last_problem=ROW
    )
    member = replace(
        status(),
        sentence=f"The learner has stopped. {ROW}",
        findings=[Finding.of(Cause.LEARNER_DEAD, "The learner has stopped.", ROW, private(ROW))],
        files=view.Files(data_source=ROW, data_notes=[ROW], problem=ROW),
        general=whole_run.GeneralResult(sample=sample, words="general chats"),
        learner=view.Learner(last_error=ROW),
        rollouts=view.Rollouts(last_error=ROW),
        dispatching=view.Dispatching(workers=[worker]),
        recent_episodes=[view.Episode(step=1, trajectory=1, reward=1, is_cut=False, turns=turns)],
        events=[view.Event(seconds_ago=1, text=ROW)],
    )
    evaluation = whole_run.Evaluation(samples=[sample], problem=ROW, comparison_problem=ROW)
    yield member
    yield replace(member, overview=whole_run.Overview(evaluation=evaluation))


@dataclass
class Node:
    shown: view.Status = field(default_factory=status)
    actions: list[str] = field(default_factory=list)

    async def act(self, action: str, _fields: Mapping[str, object]) -> Control:
        self.actions.append(action)
        return Control()

    async def settle(self) -> None:
        self.actions.append("settle")

    def ask(self, method: str, path: str, clients: list[Credentials]) -> list[tuple[int, str]]:
        """Returns the answer that each client gets from one page. Of a stream, it is one line."""

        async def run() -> list[tuple[int, str]]:
            app = build_app(lambda: self.shown, TOKEN, settle=self.settle, act=self.act)
            answers = []
            async with serving_page(app, 0) as url, aiohttp.ClientSession(url) as session:
                for query, authorization in clients:
                    headers = {ACTION_HEADER: "1", "Authorization": authorization}
                    async with session.request(method, path + query, headers=headers) as response:
                        is_stream = path == "/api/events"
                        body = await (response.content.readline() if is_stream else response.read())
                        answers.append((response.status, body.decode()))
            return answers

        return asyncio.run(run())


@pytest.mark.parametrize("shown", list(quoting_statuses()), ids=["node", "bootstrap peer"])
@pytest.mark.parametrize("path", ["/api/status", "/api/events", "/metrics"])
def test_only_the_token_shows_what_may_quote_the_data(shown: view.Status, path: str) -> None:
    clients = [*RIGHT, *WRONG, *RIGHT]
    for client, (code, body) in zip(clients, Node(shown).ask("GET", path, clients), strict=True):
        assert code == 200 and TOKEN not in body
        assert (ROW in body) == (client in RIGHT and path != "/metrics"), client


@pytest.mark.parametrize("shown", list(quoting_statuses()), ids=["node", "bootstrap peer"])
def test_without_the_token_the_keys_stay_and_are_empty(shown: view.Status) -> None:
    [(_, body)] = Node(shown).ask("GET", "/api/status", [Credentials()])
    bare = json.loads(body)
    assert bare.keys() == shown.to_json().keys() and bare["is_redacted"]
    assert bare["sentence"] == "The learner has stopped." and bare["findings"][0]["detail"] == ""
    assert bare["events"] == bare["files"]["data_notes"] == [] and bare["files"]["problem"] is None
    assert bare["fragments"] == shown.to_json()["fragments"]


@pytest.mark.parametrize("action", [*ACTIONS, "settle"])
def test_only_the_token_controls_the_node(action: str) -> None:
    node = Node()
    for code, body in node.ask("POST", f"/api/{action}", WRONG):
        assert code == 403 and "`p2pdiloco status`" in body
    assert not node.actions
    node.ask("POST", f"/api/{action}", RIGHT)
    assert node.actions == [action] * len(RIGHT)


def test_no_private_field_is_a_metric() -> None:
    hidden = {path for path, _ in declared(view.Status, Private)}
    assert hidden and not hidden & {path for path, _ in declared(view.Status, Metric)}
