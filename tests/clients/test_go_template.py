"""Ollama runs a Modelfile's template as the layout says, on which the export's warnings rely."""

import subprocess
from pathlib import Path

import pytest
from client_runs import DEPTH
from family_templates import FAMILY_TEMPLATES, QWEN3
from tiny_checkpoint import tiny_model
from transformers import GenerationConfig

from benchmarks.harness.model_servers import Ask
from p2pdiloco.export.gguf_file import write_gguf
from p2pdiloco.export.modelfile import write_modelfile
from p2pdiloco.export.ollama.chats import Call, Chat, Turn, request_of
from p2pdiloco.export.ollama.probing import layout_of

pytestmark = pytest.mark.exhaustive

AWKWARD = 'a <b> & "c" \\u003c {} [], é: 語\n\tand more than sixteen plain bytes'
PROPERTIES = {
    "z": {"type": "array", "items": {"type": "string", "enum": []}, "description": AWKWARD},
    "a": {"enum": ["x", None], "type": ["string", "null"], "default": 1},
    "m": {"type": "object", "properties": {"y": {"type": "boolean"}, "b": {"anyOf": [{}]}}},
}
SCHEMAS = {
    "f": {"type": "object", "required": ["z"], "properties": PROPERTIES, "$defs": {"b": 1, "a": 2}},
    "g": {"type": "object", "properties": {}, "required": []},
    "h": {},
}
TOOLS = [
    {"type": "function", "function": {"name": name, "parameters": schema}}
    for name, schema in SCHEMAS.items()
]
CALLS = (
    Call("call00001", "f", {"a": AWKWARD, "t": False, "m": {"y": True, "b": {}}, "z": [1.0, None]}),
    Call("call00002", "g", {}),
    Call("call00003", "unknown", {"b": 0.5, "a": True}),
)
QUESTION = Turn("user", f" \t{AWKWARD}\r\n")
RESULT = Turn("tool", AWKWARD, call_id="call00001", tool_name="f")
ANSWER = Turn("assistant", " Yes. ", "\nHm.\n")
PLAIN_CHATS = [
    Chat([QUESTION, ANSWER, Turn("user", " ")], ""),
    Chat([Turn("assistant"), QUESTION], "Be kind.\n", is_thinking_off=True),
]
TOOL_CHATS = [
    Chat([QUESTION, Turn("assistant", "Wait.", "Hm.", CALLS), *[RESULT] * 3], "Be kind.", TOOLS),
    Chat([QUESTION, Turn("assistant", calls=CALLS[:1]), RESULT, ANSWER, QUESTION], None, [DEPTH]),
    Chat([RESULT, ANSWER, QUESTION], None, TOOLS, is_thinking_off=True),
]


@pytest.fixture(scope="module")
def weights(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """One file serves all templates, since no test lets the model write."""
    folder = tmp_path_factory.mktemp("weights")
    QWEN3.tokenizer().save_pretrained(folder)
    tiny_model(max_position_embeddings=8192).save_pretrained(folder)
    write_gguf(folder, folder, "any", "f16")
    return folder / "any-f16.gguf"


def create(name: str, weights: Path) -> None:
    write_modelfile(weights, FAMILY_TEMPLATES[name].tokenizer(), GenerationConfig(), None, 8192)
    command = ["ollama", "create", name, "-f", str(weights.with_name("Modelfile"))]
    subprocess.run(command, check=True, capture_output=True, timeout=120)


def prompt_in_ollama(ask: Ask, name: str, chat: Chat) -> str:
    body = {"model": name, **request_of(chat), "_debug_render_only": True}
    return ask("api/chat", body)["_debug_info"]["rendered_template"]


@pytest.mark.parametrize("name", FAMILY_TEMPLATES)
def test_ollama_writes_awkward_chats_as_the_layout_does(
    name: str, weights: Path, ask_ollama: Ask
) -> None:
    family = FAMILY_TEMPLATES[name]
    create(name, weights)
    layout = layout_of(family.tokenizer(), family.bos or "")
    for chat in PLAIN_CHATS + TOOL_CHATS if family.has_tools else PLAIN_CHATS:
        assert prompt_in_ollama(ask_ollama, name, chat) == layout.prompt_of(chat)


def test_an_answer_that_the_request_begins_follows_the_prompt(
    weights: Path, ask_ollama: Ask
) -> None:
    create("gemma", weights)
    prompt = prompt_in_ollama(ask_ollama, "gemma", Chat([QUESTION]))
    begun = Chat([QUESTION, Turn("assistant", "It is")])
    assert prompt_in_ollama(ask_ollama, "gemma", begun) == prompt + "It is"
