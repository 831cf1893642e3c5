"""Completions between two real hosts: an answer streams over libp2p, and hanging up ends it."""

import asyncio
import json
from array import array
from collections.abc import Iterator
from contextlib import contextmanager
from typing import cast

import pytest
from two_hosts import two_hosts

from p2pdiloco_bootstrap.libp2p.transport.serving import new_application
from p2pdiloco_bootstrap.libp2p.transport.streams import peer_url
from p2pdiloco_daemon.status.api_routes import COMPLETIONS_PATH
from p2pdiloco_daemon.training.rl.openai.routes import Completions
from p2pdiloco_daemon.training.rl.worker.messages import Progressed
from p2pdiloco_daemon.training.rl.worker.worker import Answer, Question, Rollouts

pytestmark = [pytest.mark.loopback, pytest.mark.timeout(600)]


class Worker:
    """Begins every answer and ends none."""

    decoding = None

    def __init__(self) -> None:
        self.left = asyncio.Event()

    @contextmanager
    def answering(self, question: Question) -> Iterator[Answer]:
        columns = array("i", [1]), array("f", [-0.5]), array("q", [4])
        answer = Answer()
        answer.put_nowait(Progressed(1, "In the ", *(column.tobytes() for column in columns)))
        try:
            yield answer
        finally:
            self.left.set()


def test_a_peer_reads_an_answer_as_it_grows_and_ends_it_by_hanging_up() -> None:
    async def run() -> None:
        async with asyncio.timeout(400), two_hosts() as (serving, asking):
            worker, dialect, app = Worker(), Completions(), new_application(1 << 16)
            dialect.rollouts = cast("Rollouts", worker)
            app.router.add_post(COMPLETIONS_PATH, dialect.handle)
            url, body = peer_url(serving.peer_id, COMPLETIONS_PATH), {"prompt": "?", "stream": True}
            async with serving.serving(app), asking.session().post(url, json=body) as response:
                part = json.loads((await response.content.readline()).removeprefix(b"data: "))
                assert part["choices"][0]["text"] == "In the "
                assert not worker.left.is_set()
                response.close()
                await worker.left.wait()

    asyncio.run(run())
