"""The response documents of OpenAI's API, whole or as the events of a stream.

A response has `n` *choices*, or answers, for each prompt. The worker sends a choice in *parts*:
`Echoed` for a prompt that is sent back, and `Progressed` for generated tokens. `Finished` ends it.
"""

import json
import secrets
import time
from abc import ABC, abstractmethod
from array import array
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, starmap
from typing import NamedTuple

from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.training.rl.openai.requests import (
    ChatRequest,
    CompletionRequest,
    GenerationRequest,
)
from p2pdiloco_daemon.training.rl.worker.messages import Echoed, Finished, Progressed

CALL_ID_CHARACTERS = 9
"""The length of a call's id. Ids come back in later requests, and Mistral's templates accept no
other length."""

_TOKEN_DEPTH = 5
"""The nesting depth of a token's entry in a response: `choices[i]["logprobs"]["content"][j]`."""

Part = Echoed | Progressed


class _Spelled(NamedTuple):
    """A token in `logprobs`."""

    text: str
    logprob: float | None
    """None for the first token of a prompt."""
    alternatives: Sequence[tuple[str, float]]


class Reply(ABC):
    """One response. Its choices are added in order, each part by part up to its end."""

    def __init__(
        self, body: GenerationRequest, model: str, seed: int, prefix: str, kind: str
    ) -> None:
        self._head: JsonObject = {
            "id": f"{prefix}-{secrets.token_hex(12)}",
            "object": kind,
            "created": int(time.time()),
            "model": model,
            "seed": seed,
        }
        self._choices_per_prompt = body.n
        self._has_usage_chunk = bool(body.stream_options.get("include_usage"))
        self._parts: list[Part] = []
        """The parts of the open choice."""
        self._ended: list[tuple[list[Part], Finished]] = []

    def add(self, event: Part | Finished) -> None:
        if isinstance(event, Part):
            self._parts.append(event)
        else:
            self._ended.append((self._parts, event))
            self._parts = []

    def encoded(self) -> bytes:
        """Returns the whole response as JSON.

        With many log-probabilities this takes seconds, during which other threads can run. A chat's
        entries are created one at a time, because the garbage collector would stop all threads to
        scan millions of them.
        """
        choices = [self._choice(index, *ended) for index, ended in enumerate(self._ended)]
        document = self._head | {"choices": choices, "usage": self._usage()}
        return _json_in_pieces(document, _TOKEN_DEPTH).encode()

    def events(self, event: Part | Finished, num_choices: int) -> list[JsonObject]:
        """Adds the event, and returns its chunks for a stream. The last one has the usage."""
        parts = [event] if isinstance(event, Part) else []
        end = None if isinstance(event, Part) else event
        chunk = self._head | {"choices": [self._choice(len(self._ended), parts, end)]}
        self.add(event)
        if len(self._ended) < num_choices:
            return [chunk]
        if self._has_usage_chunk:
            return [chunk, self._head | {"choices": [], "usage": self._usage()}]
        return [chunk | {"usage": self._usage()}]

    def _choice(self, index: int, parts: Sequence[Part], end: Finished | None) -> JsonObject:
        generated = _generated(parts)
        common = {
            "index": index,
            "finish_reason": end.reason if end else None,
            "logprobs": None,
            "token_ids": [token for part in generated for token in array("i", part.tokens)],
            "policy_versions": [each for part in generated for each in array("q", part.versions)],
        }
        return common | self._content(parts, end)

    @abstractmethod
    def _content(self, parts: Sequence[Part], end: Finished | None) -> JsonObject: ...

    def _usage(self) -> JsonObject:
        # A prompt counts once for all its choices. A part's tokens take 4 bytes each.
        prompt = sum(end.prompt_tokens for _, end in self._ended[:: self._choices_per_prompt])
        answer = sum(
            len(part.tokens) // 4 for parts, _ in self._ended for part in _generated(parts)
        )
        return {
            "prompt_tokens": prompt,
            "completion_tokens": answer,
            "total_tokens": prompt + answer,
        }


class CompletionReply(Reply):
    """A response of `/v1/completions`."""

    def __init__(self, body: CompletionRequest, model: str, seed: int) -> None:
        super().__init__(body, model, seed, "cmpl", "text_completion")
        self._with_logprobs = body.logprobs is not None
        self._offset = 0
        """The offset of the open choice's next token in its text."""

    def _content(self, parts: Sequence[Part], end: Finished | None) -> JsonObject:
        content: JsonObject = {"text": "".join(part.text for part in parts)}
        if self._with_logprobs:
            tokens = list(_spelled(parts))
            offsets = list(accumulate((len(each.text) for each in tokens), initial=self._offset))
            self._offset = 0 if end else offsets[-1]
            content["logprobs"] = {
                "tokens": [each.text for each in tokens],
                "token_logprobs": [each.logprob for each in tokens],
                "top_logprobs": [_top_logprobs(each) for each in tokens],
                "text_offset": offsets[:-1],
            }
        return content


class ChatReply(Reply):
    """A response of `/v1/chat/completions`."""

    def __init__(self, body: ChatRequest, model: str, seed: int) -> None:
        kind = "chat.completion.chunk" if body.stream else "chat.completion"
        super().__init__(body, model, seed, "chatcmpl", kind)
        self._body = body

    def _content(self, parts: Sequence[Part], end: Finished | None) -> JsonObject:
        text = "".join(part.text for part in parts)
        calls = self._calls(end) if end else []
        message: JsonObject = {"content": text or (None if calls else "")}
        is_later_chunk = self._body.stream and self._parts
        if not is_later_chunk:
            message["role"] = "assistant"
        content: JsonObject = {"delta" if self._body.stream else "message": message}
        if calls:
            message["tool_calls"] = calls
            content["finish_reason"] = "tool_calls"
        if self._body.has_logprobs:
            entries = map(_chat_token, _spelled(parts))
            content["logprobs"] = {"content": list(entries) if self._body.stream else entries}
        return content

    def _calls(self, end: Finished) -> list[JsonObject]:
        functions = json.loads(end.calls)[: None if self._body.parallel_tool_calls else 1]
        calls = []
        for index, function in enumerate(functions):
            arguments = json.dumps(function["arguments"], ensure_ascii=False)
            call: JsonObject = {
                "id": secrets.token_hex(CALL_ID_CHARACTERS)[:CALL_ID_CHARACTERS],
                "type": "function",
                "function": function | {"arguments": arguments},
            }
            if self._body.stream:
                call["index"] = index
            calls.append(call)
        return calls


def _json_in_pieces(value: object, depth: int) -> str:
    """Encodes JSON with a separate call of `json.dumps` for each value at this depth.

    A single call would hold the GIL until its end, and the standard library's incremental encoder
    is several times slower.
    """
    if depth and isinstance(value, list | Iterator):
        return f"[{', '.join(_json_in_pieces(each, depth - 1) for each in value)}]"
    if depth and isinstance(value, dict):
        pairs = (f"{json.dumps(key)}: {_json_in_pieces(value[key], depth - 1)}" for key in value)
        return f"{{{', '.join(pairs)}}}"
    return json.dumps(value)


def _generated(parts: Iterable[Part]) -> list[Progressed]:
    return [part for part in parts if isinstance(part, Progressed)]


def _spelled(parts: Sequence[Part]) -> Iterator[_Spelled]:
    for part in parts:
        if isinstance(part, Echoed):
            yield from starmap(_Spelled, json.loads(part.entries))
        else:
            texts = json.loads(part.token_texts)
            alternatives = json.loads(part.alternatives)
            yield from map(_Spelled, texts, array("f", part.logprobs), alternatives, strict=True)


def _top_logprobs(token: _Spelled) -> dict[str, float] | None:
    """Returns the log-probabilities of the token and its alternatives, keyed by text.

    If two tokens have the same text, the likelier one is kept.
    """
    if token.logprob is None:
        return None
    by_text: dict[str, float] = {}
    for text, logprob in [*token.alternatives, (token.text, token.logprob)]:
        by_text.setdefault(text, logprob)
    return by_text


def _chat_token(token: _Spelled) -> JsonObject:
    alternatives = list(starmap(_chat_entry, token.alternatives))
    return _chat_entry(token.text, token.logprob) | {"top_logprobs": alternatives}


def _chat_entry(text: str, logprob: float | None) -> JsonObject:
    """Returns a token's entry in `logprobs`. The bytes of a partial character are not known
    here."""
    encoded = None if "\N{REPLACEMENT CHARACTER}" in text else list(text.encode())
    return {"token": text, "logprob": logprob, "bytes": encoded}
