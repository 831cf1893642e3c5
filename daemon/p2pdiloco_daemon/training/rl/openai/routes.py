"""Serves the model in training through OpenAI's API.

It has completions, chats and the list of models. docs/reference/openai-api.md lists the
parameters and the extensions. `Completions` answers with this node's rollout worker, the child
process that generates text.

    200    the answer, or with `stream` a stream of server-sent events, ended by `[DONE]`
    400    invalid request     413   too large     415   not JSON
    404    this node runs no worker
    408    the body timed out
    429    too many requests   503   the worker is starting; both come with `Retry-After`

A disconnect cancels the request.
"""

import asyncio
import json
import secrets
import time
from collections.abc import Awaitable, Sequence
from contextlib import ExitStack

from aiohttp import web
from pydantic import ValidationError

from p2pdiloco_daemon.status.api_routes import (
    CHAT_PATH,
    MODELS_PATH,
    NO_WORKER,
    api_error,
    api_error_response,
)
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.training.rl.openai.replies import ChatReply, CompletionReply, Part, Reply
from p2pdiloco_daemon.training.rl.openai.requests import ChatRequest, CompletionRequest
from p2pdiloco_daemon.training.rl.worker.interface import RolloutsBusy, RolloutsFull
from p2pdiloco_daemon.training.rl.worker.messages import Finished, RequestRefused
from p2pdiloco_daemon.training.rl.worker.worker import Answer, Died, Rollouts

POLL_S = 0.5
"""The interval at which a waiting handler checks that its client is still connected."""
READ_TIMEOUT_S = 30.0
"""The timeout for the request body, which occupies a request slot meanwhile."""
WRITE_TIMEOUT_S = 10.0
"""A client that reads nothing for this long is disconnected."""

_STARTING = "the node is starting, or is paused; ask again in some seconds"


class Unanswered(Exception):
    """The request ends with this HTTP status."""

    def __init__(self, status: int, message: str, parameter: str | None = None) -> None:
        super().__init__(message)
        self.status = status
        self.parameter = parameter


class ClientGone(Exception):
    """The client has disconnected or stopped reading, or its answer has broken off."""


class Completions:
    """Handles all routes of `api_routes`, both on the status page's port and for peers."""

    def __init__(self, *, expects_worker: bool = True) -> None:
        """Creates the handler, which has no worker until `rollouts` is set.

        With `expects_worker`, requests get status 503 until then, and otherwise 404.
        """
        self.rollouts: Rollouts | None = None
        """None until the node knows its run."""
        self.model = ""
        """The run's name."""
        self.expects_worker = expects_worker
        self._created = int(time.time())

    async def handle(self, request: web.Request) -> web.StreamResponse:
        return await _or_error(request, self._answer(request))

    def _worker(self) -> Rollouts:
        if self.rollouts is None:
            raise Unanswered(503, _STARTING) if self.expects_worker else Unanswered(404, NO_WORKER)
        return self.rollouts

    def _models(self, request: web.Request) -> JsonObject:
        """Returns the list of models, or the one model if the path names any."""
        worker = self._worker()
        if worker.chats is None:
            raise Unanswered(503, _STARTING)
        model = {
            "id": self.model,
            "object": "model",
            "created": self._created,
            "owned_by": "p2pdiloco",
            "chats": worker.chats,
            "max_model_len": worker.length_max,
            "temperature": worker.decoding.temperature if worker.decoding else None,
        }
        return model if "model" in request.match_info else {"object": "list", "data": [model]}

    async def _answer(self, request: web.Request) -> web.StreamResponse:
        if request.path.startswith(MODELS_PATH):
            return web.json_response(self._models(request))
        body = await _read(request)
        worker = self._worker()
        body = body.with_default(worker.decoding)
        seed = secrets.randbits(63) if body.seed is None else body.seed
        reply = (
            ChatReply(body, self.model, seed)
            if isinstance(body, ChatRequest)
            else CompletionReply(body, self.model, seed)
        )
        with ExitStack() as stack:
            try:
                answers = [stack.enter_context(worker.answering(q)) for q in body.questions(seed)]
            except RolloutsBusy as error:
                status = 429 if isinstance(error, RolloutsFull) else 503
                raise Unanswered(status, str(error)) from error
            # A request that the worker rejects is refused in its first event. That event is awaited
            # here, because the HTTP status cannot change once a stream has started.
            begun = [(await _next(request, answer), answer) for answer in answers]
            if body.stream:
                return await _stream(request, reply, begun)
            for event, answer in begun:
                reply.add(event)
                while isinstance(event, Part):
                    event = await _next(request, answer)
                    reply.add(event)
        return web.json_response(body=await asyncio.to_thread(reply.encoded))


async def _or_error(
    request: web.Request, answering: Awaitable[web.StreamResponse]
) -> web.StreamResponse:
    """Awaits a handler, and turns `Unanswered` and `ClientGone` into responses."""
    try:
        return await answering
    except Unanswered as error:
        return api_error_response(error.status, str(error), error.parameter)
    except ClientGone:
        if request.transport is not None:  # It may be connected but not reading.
            request.transport.abort()
        # aiohttp needs a response, although no client reads it. 499 is nginx's status for this.
        return web.Response(status=499, reason="Client Closed Request")


async def _read(request: web.Request) -> CompletionRequest | ChatRequest:
    form = ChatRequest if request.path == CHAT_PATH else CompletionRequest
    try:
        return form.model_validate_json(await _body(request))
    except ValidationError as error:
        raise Unanswered(400, *form.explain(error)) from error


async def _body(request: web.Request) -> bytes:
    if request.content_type != "application/json":
        raise Unanswered(415, "send the question as application/json")
    try:
        async with asyncio.timeout(READ_TIMEOUT_S):
            return await request.read()
    except TimeoutError as error:
        late = f"the question did not arrive within {READ_TIMEOUT_S:.0f} s"
        raise Unanswered(408, late) from error
    except web.HTTPRequestEntityTooLarge as error:
        raise Unanswered(413, error.text or "the question is too large") from error


async def _stream(
    request: web.Request, reply: Reply, begun: Sequence[tuple[Part | Finished, Answer]]
) -> web.StreamResponse:
    """Sends the reply as server-sent events. Choices are generated together, but sent in order.

    `begun` has each choice's first event, and the queue of its further events.
    """
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
    await response.prepare(request)
    try:
        for event, answer in begun:
            while isinstance(event, Part):
                await _write(response, *reply.events(event, len(begun)))
                event = await _next(request, answer)
            await _write(response, *reply.events(event, len(begun)))
        await _write(response, "[DONE]")
    except Unanswered as error:
        await _write(response, api_error(error.status, str(error), error.parameter))
    await _flush(response.write_eof())
    return response


async def _write(response: web.StreamResponse, *events: JsonObject | str) -> None:
    for event in events:
        data = event if isinstance(event, str) else json.dumps(event, separators=(",", ":"))
        await _flush(response.write(f"data: {data}\n\n".encode()))
    await asyncio.sleep(0)  # A choice that is complete already would be sent without any pause.


async def _flush(sending: Awaitable[None]) -> None:
    """Waits for a write, or raises ClientGone."""
    try:
        async with asyncio.timeout(WRITE_TIMEOUT_S):
            await sending
    except (ConnectionError, TimeoutError) as error:
        raise ClientGone from error


async def _next(request: web.Request, answer: Answer) -> Part | Finished:
    """Waits for the next event, or raises ClientGone or Unanswered."""
    while _is_connected(request):
        try:
            async with asyncio.timeout(POLL_S):
                event = await answer.get()
        except TimeoutError:
            continue
        if isinstance(event, RequestRefused):
            raise Unanswered(429 if event.is_busy else 400, event.reason)
        if isinstance(event, Died):
            raise Unanswered(503, f"{event.reason}; it is started again: ask again in some seconds")
        return event
    raise ClientGone


def _is_connected(request: web.Request) -> bool:
    return request.transport is not None and not request.transport.is_closing()
