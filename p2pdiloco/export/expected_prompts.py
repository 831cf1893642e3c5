"""Holds the prompts that Ollama must write for a GGUF export, which are checked after its import.

The chats are invented, so the record has nothing of the run's data but its default system message.
This module imports neither torch nor transformers, since the import needs no model.
"""

import hashlib
import re

from pydantic import BaseModel, JsonValue

from p2pdiloco.prefixes import shared_length

PROMPTS_FILE = "expected_prompts.json"

SHOWN_CHARACTERS = 60
"""How much a message shows of each prompt, on either side of their first difference."""

_DATE = re.compile(r"\d{4}-\d\d-\d\d|\d\d [A-Z][a-z]+ \d{4}|[A-Z][a-z]+ \d\d, \d{4}")
"""The forms in which templates write today's date, which changes between export and import."""


class ExpectedPrompt(BaseModel, frozen=True):
    kind: str
    """The words for this chat in a message, such as "a chat with tools"."""
    request: dict[str, JsonValue]
    """The chat, as Ollama's route /api/chat takes it."""
    prompt: str


class ExpectedPrompts(BaseModel, frozen=True):
    modelfile_digest: str
    """The `digest_of` the export's Modelfile. The prompts do not hold for an edited one."""
    bos: str
    """The model's first token, or "". Ollama may add it only when it tokenizes the prompt."""
    chats: tuple[ExpectedPrompt, ...]
    """There are none for a model without a chat template."""

    def difference(self, chat: ExpectedPrompt, written: str) -> str | None:
        """Returns lines that show where Ollama's prompt differs, or None if it is as expected."""
        trained, asked = (each.removeprefix(self.bos) for each in (chat.prompt, written))
        if _DATE.sub("DATE", trained) == _DATE.sub("DATE", asked):
            return None
        return side_by_side(trained, asked)


def digest_of(modelfile: str) -> str:
    """Returns a digest of a Modelfile's text without its first line, which names the weights."""
    return hashlib.sha256(modelfile.partition("\n")[2].encode()).hexdigest()


def side_by_side(trained: str, asked: str) -> str:
    """Returns two indented lines that show both prompts around their first difference."""
    place = shared_length(trained, asked)
    shown = slice(max(0, place - SHOWN_CHARACTERS), place + SHOWN_CHARACTERS)
    return f"  in training: {trained[shown]!r}\n  in Ollama:   {asked[shown]!r}"
