"""Asks llama.cpp's server and Ollama as a program would that sets no option at all."""

import json
from dataclasses import dataclass
from typing import Any

from client_runs import Message, Row
from transformers import PreTrainedTokenizerBase

from benchmarks.harness.model_servers import Ask


@dataclass(frozen=True)
class Reply:
    text: str
    reasoning: str
    calls: list[tuple[str, dict[str, Any]]]


@dataclass(frozen=True)
class LlamaCpp:
    ask: Ask

    def prompt_tokens(self, request: Row) -> list[int]:
        prompt = self.ask("apply-template", self._body(request))["prompt"]
        return self.ask("tokenize", {"content": prompt, "add_special": True})["tokens"]

    def num_tokens_read(self, request: Row) -> int:
        """Returns how many tokens the model was fed. The reply is cut, since none is needed."""
        body = self._body(request) | {"max_tokens": 1}
        return self.ask("v1/chat/completions", body)["usage"]["prompt_tokens"]

    def reply(self, request: Row) -> Reply:
        message = self.ask("v1/chat/completions", self._body(request))["choices"][0]["message"]
        functions = [call["function"] for call in message.get("tool_calls", ())]
        calls = [(each["name"], json.loads(each["arguments"])) for each in functions]
        return _reply(message["content"], message.get("reasoning_content"), calls)

    def _body(self, request: Row) -> dict[str, Any]:
        return _body(request, [_in_openai_form(each) for each in request.messages])


@dataclass(frozen=True)
class Ollama:
    ask: Ask
    model: str
    tokenizer: PreTrainedTokenizerBase

    def prompt_tokens(self, request: Row) -> list[int]:
        """Ollama shows only the text. `num_tokens_read` checks that it gets as many tokens."""
        rendered = self._chat(request, _debug_render_only=True)
        text = rendered["_debug_info"]["rendered_template"]
        # A built-in renderer writes the first token itself.
        return self.tokenizer.encode(text.removeprefix(self.tokenizer.bos_token or ""))

    def num_tokens_read(self, request: Row) -> int:
        """Returns how many tokens the model was fed. The reply is cut, since none is needed."""
        return self._chat(request, options={"num_predict": 1})["prompt_eval_count"]

    def reply(self, request: Row) -> Reply:
        message = self._chat(request)["message"]
        functions = [call["function"] for call in message.get("tool_calls", ())]
        calls = [(each["name"], each["arguments"]) for each in functions]
        return _reply(message["content"], message.get("thinking"), calls)

    def _chat(self, request: Row, **more: object) -> Any:
        body = _body(request, [_in_ollama_form(each) for each in request.messages])
        return self.ask("api/chat", body | {"model": self.model, "stream": False, **more})


def _reply(text: str | None, reasoning: str | None, calls: list[Any]) -> Reply:
    """Drops the white space that templates put around a text."""
    return Reply((text or "").strip(), (reasoning or "").strip(), calls)


def _body(request: Row, messages: list[Message]) -> dict[str, Any]:
    return {"messages": messages} | ({"tools": request.tools} if request.tools else {})


def _in_openai_form(message: Message) -> Message:
    """OpenAI's API has a call's arguments as a text."""
    calls = []
    for call in message.get("tool_calls", ()):
        arguments = json.dumps(call["function"]["arguments"])
        calls.append(call | {"function": call["function"] | {"arguments": arguments}})
    return message | {"tool_calls": calls} if calls else message


def _in_ollama_form(message: Message) -> Message:
    return {"thinking" if key == "reasoning_content" else key: message[key] for key in message}
