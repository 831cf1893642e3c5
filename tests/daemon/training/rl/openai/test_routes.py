"""The dialect, over a real loopback socket, with a worker that plays a part."""

import asyncio
import json
from array import array
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import cast
from unittest.mock import Mock

import aiohttp
import pytest
from aiohttp import web
from yarl import URL

from p2pdiloco.export.decoding import Decoding
from p2pdiloco_bootstrap.libp2p.transport.serving import serving_on_tcp
from p2pdiloco_daemon.status.api_routes import COMPLETIONS_PATH, MODELS_PATH, add_api
from p2pdiloco_daemon.status.app import BODY_BYTES_MAX, build_app, serving_page
from p2pdiloco_daemon.training.rl.openai import routes
from p2pdiloco_daemon.training.rl.openai.replies import ChatReply
from p2pdiloco_daemon.training.rl.openai.requests import (
    LOGPROBS_MAX,
    ChatRequest,
    CompletionRequest,
    GenerationRequest,
)
from p2pdiloco_daemon.training.rl.openai.routes import Completions
from p2pdiloco_daemon.training.rl.worker.interface import RolloutsFull
from p2pdiloco_daemon.training.rl.worker.messages import Finished, Progressed, RequestRefused
from p2pdiloco_daemon.training.rl.worker.worker import Answer, AnswerEvent, Died, Question, Rollouts
from tests.daemon.status.test_view import status as any_status


def part(text: str, *tokens: int, version: int = 4) -> Progressed:
    columns = (
        array("i", tokens),
        array("f", [-0.5] * len(tokens)),
        array("q", [version] * len(tokens)),
    )
    spelled = json.dumps([f"<{token}>" for token in tokens])
    alternatives = json.dumps([[] for _ in tokens])
    return Progressed(1, text, *(column.tobytes() for column in columns), spelled, alternatives)


ANSWER = (part("In the ", 1, 2), part("beginning", 3, version=5), Finished(1, "length", 2))
HELLO = [{"role": "user", "content": "Hi"}]


class Worker:
    """Answers every question with the same events."""

    chats = True
    length_max = 2048
    decoding: Decoding | None = None

    def __init__(self, *events: AnswerEvent, is_busy: bool = False) -> None:
        self._events = events
        self._is_busy = is_busy
        self.questions: list[Question] = []
        self.asked, self.left = asyncio.Event(), asyncio.Event()

    @contextmanager
    def answering(self, question: Question) -> Iterator[Answer]:
        if self._is_busy:
            raise RolloutsFull("64 requests are in work; ask again later")
        self.questions.append(question)
        self.asked.set()
        answer = Answer()
        for event in self._events:
            answer.put_nowait(event)
        try:
            yield answer
        finally:
            self.left.set()


@asynccontextmanager
async def asking(worker: Worker | None) -> AsyncIterator[aiohttp.ClientSession]:
    dialect = Completions()
    dialect.rollouts, dialect.model = cast("Rollouts", worker), "kjv"
    app = web.Application(client_max_size=BODY_BYTES_MAX)
    app.router.add_post(COMPLETIONS_PATH, dialect.handle)
    timeout = aiohttp.ClientTimeout(total=300)
    async with (
        serving_on_tcp(app) as url,
        aiohttp.ClientSession(url, timeout=timeout) as session,
    ):
        yield session


@asynccontextmanager
async def node_page(worker: Worker) -> AsyncIterator[str]:
    dialect = Completions()
    dialect.rollouts, dialect.model = cast("Rollouts", worker), "kjv"
    async with serving_page(build_app(any_status, "token", complete=dialect.handle), 0) as url:
        yield url


def ask(worker: Worker | None, **body: object) -> tuple[int, dict[str, object]]:
    async def run() -> tuple[int, dict[str, object]]:
        async with (
            asking(worker) as session,
            session.post(COMPLETIONS_PATH, json={"prompt": "In", **body}) as response,
        ):
            return response.status, await response.json()

    return asyncio.run(run())


def stream(worker: Worker) -> list[str]:
    """The data of each event."""

    async def run() -> list[str]:
        body = {"prompt": [7, 8], "stream": True}
        async with (
            asking(worker) as session,
            session.post(COMPLETIONS_PATH, json=body) as response,
        ):
            assert response.content_type == "text/event-stream"
            events = (await response.text()).strip().split("\n\n")
            return [event.removeprefix("data: ") for event in events]

    return asyncio.run(run())


def test_an_answer_has_text_tokens_versions_and_usage() -> None:
    status, answer = ask(Worker(*ANSWER), seed=3, logprobs=0)
    assert status == 200
    assert (answer["object"], answer["model"], answer["seed"]) == ("text_completion", "kjv", 3)
    assert answer["choices"] == [
        {
            "index": 0,
            "text": "In the beginning",
            "finish_reason": "length",
            "token_ids": [1, 2, 3],
            "policy_versions": [4, 4, 5],
            "logprobs": {
                "tokens": ["<1>", "<2>", "<3>"],
                "token_logprobs": [-0.5, -0.5, -0.5],
                "top_logprobs": [{"<1>": -0.5}, {"<2>": -0.5}, {"<3>": -0.5}],
                "text_offset": [0, 3, 6],
            },
        }
    ]
    assert answer["usage"] == {"prompt_tokens": 2, "completion_tokens": 3, "total_tokens": 5}


def test_what_is_asked_reaches_the_worker() -> None:
    worker = Worker(*ANSWER)
    ask(worker, prompt=[7, 8], stop="x", max_tokens=9, temperature=0.5, top_k=3, seed=1)
    assert worker.questions == [
        Question(
            prompt_tokens=array("i", [7, 8]).tobytes(),
            stops='["x"]',
            num_tokens_max=9,
            temperature=0.5,
            top_k=3,
            seed=1,
        )
    ]


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ({}, (0.6, 20, 0.9)),
        ({"temperature": None}, (0.6, 20, 0.9)),
        ({"top_p": 0.5}, (0.6, 20, 0.5)),
        ({"temperature": 1}, (1, 0, 1)),
    ],
)
def test_a_request_without_a_temperature_is_decoded_as_the_export_says(
    body: dict[str, float], expected: tuple[float, int, float]
) -> None:
    worker = Worker(*ANSWER)
    worker.decoding = Decoding(0.6, top_k=20, top_p=0.9)
    ask(worker, **body)
    [question] = worker.questions
    assert (question.temperature, question.top_k, question.top_p) == expected


def test_the_defaults_of_other_servers_change_nothing() -> None:
    worker = Worker(*ANSWER)
    neutral = {"repetition_penalty": 1.0, "min_p": 0.0, "top_k": -1, "stop_token_ids": []}
    neutral |= {"ignore_eos": False, "mirostat": 0, "mirostat_tau": 5.0, "cache_prompt": True}
    neutral |= {"stop": "", "logprobs": False, "response_format": {"type": "text"}}
    assert ask(worker, seed=1, **neutral)[0] == ask(worker, seed=1)[0] == 200
    assert worker.questions[0] == worker.questions[1]


def test_a_limit_of_minus_one_is_whatever_fits() -> None:
    ask(worker := Worker(*ANSWER), max_tokens=-1)
    assert worker.questions[0].fits and worker.questions[0].num_tokens_max > 100_000


@pytest.mark.parametrize(
    ("form", "body"),
    [
        (CompletionRequest, {"prompt": ["a", "b"], "max_tokens": -1, "logprobs": 20, "echo": True}),
        (ChatRequest, {"messages": HELLO, "max_tokens": -1, "top_logprobs": 1}),
        (ChatRequest, {"messages": HELLO, "max_completion_tokens": -1, "logprobs": True, "n": 2}),
        (ChatRequest, {"messages": HELLO, "top_logprobs": 20, "n": 128}),
    ],
)
def test_an_open_limit_is_lowered_to_the_log_probabilities_of_one_response(
    form: type[GenerationRequest], body: dict[str, object]
) -> None:
    questions = form.model_validate_json(json.dumps(body)).questions(seed=0)
    total = sum(each.num_tokens_max * (1 + each.num_alternatives) for each in questions)
    assert 0.99 * LOGPROBS_MAX < total <= LOGPROBS_MAX


def test_a_large_response_is_encoded_in_pieces_that_do_not_grow_with_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    reply = ChatReply(ChatRequest(messages=HELLO, logprobs=True), "kjv", seed=0)
    reply.add(part("é", *range(1000)))
    reply.add(Finished(1, "length", 2))
    dumps = Mock(wraps=json.dumps)
    monkeypatch.setattr(json, "dumps", dumps)
    [choice] = json.loads(reply.encoded())["choices"]
    assert choice["message"]["content"] == "é"
    tokens = [each["token"] for each in choice["logprobs"]["content"]]
    assert tokens == [f"<{token}>" for token in range(1000)]
    assert max(len(str(call.args)) for call in dumps.call_args_list) < 200


@pytest.mark.parametrize(
    ("given", "schema"),
    [
        ({"type": "json_object"}, {"type": "object"}),
        ({"type": "json_object", "schema": {"const": None}}, {"const": None}),
        ({"type": "json_schema", "json_schema": {"name": "any", "schema": {}}}, {}),
    ],
)
def test_a_schema_reaches_the_worker_as_it_is(given: object, schema: object) -> None:
    ask(worker := Worker(*ANSWER), response_format=given)
    assert json.loads(worker.questions[0].schema) == schema


def test_a_stream_has_a_part_per_event_the_end_and_done() -> None:
    *events, end, done = stream(Worker(*ANSWER))
    assert [json.loads(event)["choices"][0]["text"] for event in events] == ["In the ", "beginning"]
    assert json.loads(end)["choices"][0]["finish_reason"] == "length"
    assert json.loads(end)["usage"]["completion_tokens"] == 3
    assert done == "[DONE]"


def test_a_worker_that_dies_in_mid_stream_is_told_of() -> None:
    *_, last = stream(Worker(ANSWER[0], Died("the rollout worker ended: killed by SIGKILL", 1.0)))
    assert "killed by SIGKILL; it is started again" in json.loads(last)["error"]["message"]


@pytest.mark.parametrize(
    ("events", "status"),
    [
        ([RequestRefused(1, "the prompt is too long", is_busy=False)], 400),
        ([RequestRefused(1, "32 requests wait", is_busy=True)], 429),
        ([Died("the rollout worker ended", 1.0)], 503),
    ],
)
def test_a_refusal_of_the_worker_has_its_status(events: Sequence[AnswerEvent], status: int) -> None:
    got, answer = ask(Worker(*events))
    assert got == status
    assert cast("RequestRefused", events[0]).reason in str(answer["error"])


def test_a_node_that_starts_or_is_busy_says_so() -> None:
    cases = (None, 503, "is starting"), (Worker(is_busy=True), 429, "in work")
    for worker, expected, reason in cases:
        status, answer = ask(worker)
        assert status == expected
        assert reason in str(answer["error"])


@pytest.mark.parametrize(
    ("wrong", "where"),
    [
        ({"prompt": ""}, "prompt: it is empty"),
        ({"prompt": ["a", "b"], "n": 65}, "prompts times n is at most 128"),
        ({"prompt": [[]]}, "prompt: it is empty"),
        ({"frequency_penalty": 0.5}, "frequency_penalty: expected 0, as no other value"),
        ({"logit_bias": {"1": 2}}, "logit_bias: expected {}"),
        ({"prompt": [-1]}, "prompt: expected a text, or token ids of 0 and more"),
        ({"stop": ["a"] * 65}, "stop: expected a text of up to 256 characters, or at most 64"),
        ({"repetition_penalty": 1.1}, "repetition_penalty: expected 1"),
        ({"response_format": {"type": "json_schema"}}, "expected the schema"),
        ({"response_format": {"type": "json_schema", "json_schema": {}}}, "json_schema.schema"),
        ({"prompt": [1] * 300_000}, "the prompt is too large"),
        ({"prompt": "a" * 100_000, "n": 128}, "the prompts times n are too large"),
        ({"prompt": "a" * 100_000, "echo": True, "logprobs": 20}, "log-probabilities"),
        ({"max_tokens": 8000, "n": 8, "logprobs": 20}, "log-probabilities"),
        ({"temperature": -1}, "temperature"),
        ({"temperature": 1e-320}, "expected 0, or at least 0.001"),
        ({"max_tokens": "3"}, "max_tokens"),
        ({"max_tokens": 0}, "or 0 together with echo"),
        ({"maxtokens": 3}, "maxtokens: this parameter is not supported"),
    ],
)
def test_a_wrong_question_is_told_what_is_wrong(wrong: dict[str, object], where: str) -> None:
    worker = Worker()
    status, answer = ask(worker, **wrong)
    assert status == 400
    assert where in str(answer["error"])
    assert not worker.questions


def test_a_question_too_large_is_refused_in_the_dialect() -> None:
    worker = Worker()
    status, answer = ask(worker, prompt="a" * BODY_BYTES_MAX)
    assert status == 413
    assert "exceeded" in str(answer["error"])
    assert not worker.questions


def test_a_question_that_never_arrives_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routes, "READ_TIMEOUT_S", 0.2)

    async def endless() -> AsyncIterator[bytes]:
        while True:
            yield b" "
            await asyncio.sleep(0.01)

    async def run() -> None:
        async with asking(Worker()) as session:
            headers = {"Content-Type": "application/json"}
            async with session.post(COMPLETIONS_PATH, data=endless(), headers=headers) as response:
                assert response.status == 408
                assert "did not arrive" in await response.text()

    asyncio.run(run())


def test_a_client_that_goes_away_ends_its_answer() -> None:
    async def run() -> None:
        worker = Worker(ANSWER[0])
        async with asking(worker) as session:
            body = {"prompt": "In", "stream": True}
            response = await session.post(COMPLETIONS_PATH, json=body)
            await response.content.readline()
            response.close()
            async with asyncio.timeout(300):
                await worker.left.wait()

    asyncio.run(run())


def test_a_client_that_reads_nothing_is_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routes, "WRITE_TIMEOUT_S", 0.2)

    async def run() -> None:
        worker = Worker(*[part("a" * (1 << 20), 1)] * 64)
        transports: list[asyncio.Transport | None] = []
        dialect = Completions()
        dialect.rollouts = cast("Rollouts", worker)

        async def handle(request: web.Request) -> web.StreamResponse:
            transports.append(request.transport)
            return await dialect.handle(request)

        app = web.Application()
        app.router.add_post(COMPLETIONS_PATH, handle)
        body = json.dumps({"prompt": "In", "stream": True})
        async with asyncio.timeout(300), serving_on_tcp(app) as url:
            _, writer = await asyncio.open_connection("127.0.0.1", URL(url).port)
            head = f"POST {COMPLETIONS_PATH} HTTP/1.1\r\nHost: here\r\n"
            kind = f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
            writer.write((head + kind + body).encode())
            await worker.left.wait()
            await asyncio.sleep(0)
            [transport] = transports
            assert transport is not None and transport.is_closing()
            assert not transport.get_write_buffer_size()
            writer.close()

    asyncio.run(run())


def test_a_client_that_does_not_take_the_end_is_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    ended = web.StreamResponse.write_eof

    async def never_taken(response: web.StreamResponse, data: bytes = b"") -> None:
        if type(response) is web.StreamResponse:
            await asyncio.Event().wait()
        await ended(response, data)

    monkeypatch.setattr(routes, "WRITE_TIMEOUT_S", 0.2)
    monkeypatch.setattr(web.StreamResponse, "write_eof", never_taken)

    async def run() -> None:
        worker = Worker(*ANSWER)
        async with asking(worker) as session, asyncio.timeout(300):
            body = {"prompt": "In", "stream": True}
            async with session.post(COMPLETIONS_PATH, json=body):
                await worker.left.wait()

    asyncio.run(run())


def test_a_node_without_a_worker_says_how_to_get_one() -> None:
    async def run() -> None:
        app = web.Application()
        add_api(app.router, Completions(expects_worker=False).handle)
        async with (
            serving_on_tcp(app) as url,
            aiohttp.ClientSession(url) as session,
            session.get(MODELS_PATH) as response,
        ):
            assert response.status == 404
            assert "join --serve" in (await response.json())["error"]["message"]

    asyncio.run(run())


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Origin": "https://other.example"}, 403),
        ({"Origin": "http://localhost:1", "Sec-Fetch-Site": "same-site"}, 403),
        ({"Host": "other.example", "Origin": "http://other.example"}, 403),
        ({"Origin": "null", "Content-Type": "text/plain"}, 415),
        ({"Content-Type": "application/x-www-form-urlencoded"}, 415),
        ({"Host": "localhost:1", "Origin": "http://localhost:1"}, 200),
        ({"Origin": "https://proxy.example", "Sec-Fetch-Site": "same-origin"}, 200),
        ({"Origin": "app://desktop"}, 200),
    ],
)
def test_no_other_site_can_ask(headers: dict[str, str], status: int) -> None:
    async def run() -> None:
        async with (
            node_page(worker := Worker(*ANSWER)) as url,
            aiohttp.ClientSession(url) as session,
            session.post(COMPLETIONS_PATH, json={"prompt": "In"}, headers=headers) as response,
        ):
            assert (response.status, bool(worker.questions)) == (status, status == 200)

    asyncio.run(run())
