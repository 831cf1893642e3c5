"""Real Ollama prompts README's families as they were trained, or the import ends with an error.

The templates are the published ones, as trl has them. A family that needs llama.cpp's converter is
tried with its own architecture only where that converter is installed, and always with Llama's.
"""

from dataclasses import replace
from importlib.resources import files
from pathlib import Path

import pytest
from client_runs import Export, untaught_export_of
from family_templates import QWEN3, Family
from real_clients import LlamaCpp, Ollama
from tiny_checkpoint import tiny_model

from benchmarks.harness.families import FAMILIES
from benchmarks.harness.finetuning.convertible_bases import write_tokenizer
from benchmarks.harness.model_servers import Ask, llama_cpp
from p2pdiloco.errors import UserError
from p2pdiloco.export.gguf_types import ARCHITECTURES
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.system.gguf_converter import require_tools

pytestmark = [pytest.mark.loopback, pytest.mark.exhaustive]

GEMMA4 = Family(
    "",
    "<bos>",
    "<eos>",
    ("<|turn>", "<turn|>", "<|think|>", "<|tool>", "<tool|>"),
    (
        *("<|channel>", "<channel|>", '<|"|>'),
        *("<|tool_call>", "<tool_call|>", "<|tool_response>", "<tool_response|>"),
    ),
)
GPT_OSS = Family(
    "", None, "<|return|>", ("<|start|>", "<|end|>", "<|message|>", "<|channel|>", "<|call|>")
)
TEMPLATES = {
    "qwen3": ("qwen3", QWEN3),
    "qwen3_v2": ("qwen3_moe", QWEN3),
    "qwen3_5_think": ("qwen3_5_text", QWEN3),
    "gemma4_v5": ("gemma4_text", GEMMA4),
    "gemma4_v10": ("gemma4_text", GEMMA4),
    "gptoss": ("gpt_oss", GPT_OSS),
}
"""The architecture and the tokens for each template. Gemma 4's are those of E4B and of 31B."""
CASES = [
    (template, model_type)
    for template, (own, _) in TEMPLATES.items()
    for model_type in ([own] if own in ARCHITECTURES else ["llama", own])
]
WRONG_WITH_TOOLS = {
    ("gptoss", "plain"): "refuses a chat with tools",
    ("gptoss", "reasoning"): "refuses a chat with tools",
    ("gemma4_v5", "reasoning"): "<tool_response|><|channel>thought",
    ("gemma4_v10", "reasoning"): "<tool_response|><|channel>thought",
}
"""The runs with tools that Ollama 0.24 cannot prompt rightly, and words of their errors."""


def exported(
    template: str, model_type: str, family: Family, folder: Path, *, reasons: bool
) -> Export:
    text = files("trl").joinpath(f"chat_templates/{template}.jinja").read_text()
    family = replace(family, template=text)
    base = folder / "base"
    base.mkdir()
    if model_type in ARCHITECTURES:
        tokenizer = family.tokenizer()
    else:
        try:
            require_tools(f"its architecture is {model_type}")
        except UserError as error:
            pytest.skip(str(error))
        tokenizer = write_tokenizer(model_type, base)
        tokenizer.add_special_tokens(
            {"bos_token": family.bos or family.eos, "eos_token": family.eos}
        )
        tokenizer.add_tokens(list(family.special_tokens), special_tokens=True)
        tokenizer.add_tokens(list(family.plain_tokens))
        tokenizer.chat_template = text
    tokenizer.save_pretrained(base)
    sizes = {"vocab_size": len(tokenizer), "max_position_embeddings": 131_072}
    if model_type == "gemma4_text":
        sizes["vocab_size_per_layer_input"] = len(tokenizer)
    if model_type == "qwen3_moe":
        sizes["norm_topk_prob"] = True
    model = tiny_model(**sizes) if model_type == "llama" else FAMILIES[model_type].model(**sizes)
    model.save_pretrained(base)
    return untaught_export_of(family, folder, reasons=reasons)


@pytest.mark.parametrize("kind", ["plain", "reasoning"])
@pytest.mark.parametrize(("template", "model_type"), CASES)
def test_the_import_is_proved_and_the_run_s_own_chats_get_their_learnt_prompts(
    template: str,
    model_type: str,
    kind: str,
    tmp_path: Path,
    ask_ollama: Ask,
    capsys: pytest.CaptureFixture[str],
) -> None:
    _, family = TEMPLATES[template]
    family = replace(family, has_tools=(template, kind) not in WRONG_WITH_TOOLS)
    export = exported(template, model_type, family, tmp_path, reasons=kind == "reasoning")
    status = main(["ollama", "tuned", str(tmp_path / "tuned")])
    said = capsys.readouterr()
    assert status == 0, said.err
    assert "prompts it as it was trained" in said.out

    ollama = Ollama(ask_ollama, "tuned", export.tokenizer)
    requests = [request for row in export.rows.values() for request, _ in row.exchanges()]
    prompts = [ollama.prompt_tokens(each) for each in requests]
    learnt = export.learnt_prompts()
    assert set(map(export.tokenizer.decode, prompts)) == set(map(export.tokenizer.decode, learnt))
    if model_type != "gpt_oss":  # Ollama splits by gpt-oss's rule, and this tokenizer has another.
        assert ollama.num_tokens_read(requests[0]) == len(prompts[0])


@pytest.mark.parametrize(("template", "kind"), WRONG_WITH_TOOLS)
@pytest.mark.usefixtures("ask_ollama")
def test_tools_that_ollama_cannot_prompt_rightly_are_an_error(
    template: str, kind: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    _, family = TEMPLATES[template]
    exported(template, "llama", family, tmp_path, reasons=kind == "reasoning")
    assert main(["ollama", "tuned", str(tmp_path / "tuned")]) == 2
    assert WRONG_WITH_TOOLS[template, kind] in capsys.readouterr().err


@pytest.mark.parametrize("model_type", ["llama", "gemma4_text"])
@pytest.mark.usefixtures("has_llama_cpp")
def test_llama_cpp_gives_gemma_4_its_first_token_once(model_type: str, tmp_path: Path) -> None:
    export = exported("gemma4_v5", model_type, GEMMA4, tmp_path, reasons=False)
    request, _ = next(export.rows["several turns"].exchanges())
    with llama_cpp(next((tmp_path / "tuned").glob("*.gguf"))) as (ask, _):
        assert LlamaCpp(ask).prompt_tokens(request) in export.learnt_prompts()
