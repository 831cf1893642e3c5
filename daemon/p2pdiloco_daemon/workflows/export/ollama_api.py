"""Asks Ollama's server for the prompt that it writes for a chat, which no command shows."""

import ipaddress
import os
from collections.abc import Mapping
from contextlib import suppress

import aiohttp
from pydantic import BaseModel, Field
from yarl import URL

_PORT = 11434

_RENDER_ONLY = {"_debug_render_only": True, "stream": False, "options": {"num_predict": 1}}
"""A release that does not know the first key answers the chat, and then stops after one token."""


class _Rendering(BaseModel, frozen=True):
    rendered_template: str


class ChatReply(BaseModel, frozen=True):
    rendering: _Rendering | None = Field(None, alias="_debug_info")
    error: str | None = None


async def render(name: str, chat: Mapping[str, object], timeout_s: float) -> ChatReply:
    """Returns the server's reply. Raises aiohttp.ClientError, TimeoutError or ValueError."""
    url = server_url(os.environ.get("OLLAMA_HOST", "")) / "api/chat"
    async with (
        aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=timeout_s)) as session,
        session.post(url, json={"model": name, **chat, **_RENDER_ONLY}) as response,
    ):
        return ChatReply.model_validate_json(await response.read())


def server_url(setting: str) -> URL:
    """Returns the address that the command `ollama` uses with this value of OLLAMA_HOST."""
    text = setting.strip().strip("\"'")
    if "://" in text:
        return URL(text)
    with suppress(ValueError):
        text = f"[{ipaddress.IPv6Address(text)}]"
    if not text or text.startswith(":"):
        text = f"127.0.0.1{text}"
    url = URL(f"http://{text}")
    return url.with_port(url.explicit_port or _PORT)
