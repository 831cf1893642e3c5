"""Chooses among the renderers and parsers that Ollama has for Gemma 4.

Ollama gives every model of that architecture a renderer, which overrides any template. Left to
itself, it guesses the renderer from the model's name or size, and turns thinking on.
"""

from dataclasses import replace

from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.thinking import GEMMA_EMPTY_BLOCK
from p2pdiloco.export.ollama.chats import Chat, Turn, prompt_of

_OPENING = "<|turn>model\n"
_THINK_TOKEN = "<|think|>"


def built_in_lines(tokenizer: PreTrainedTokenizerBase) -> list[str]:
    """Returns the Modelfile's lines for a template of Gemma 4, and none for any other."""
    chat = Chat([Turn("user", "Why?")])
    without_thinking = prompt_of(replace(chat, is_thinking_off=True), tokenizer) or ""
    if not without_thinking.removesuffix(GEMMA_EMPTY_BLOCK).endswith(_OPENING):
        return []
    renderer = "gemma4-large" if without_thinking.endswith(GEMMA_EMPTY_BLOCK) else "gemma4-small"
    thinks = _THINK_TOKEN in (prompt_of(chat, tokenizer) or "")
    return [f"RENDERER {renderer}", f"PARSER {'gemma4' if thinks else 'gemma4-no-thinking'}"]
