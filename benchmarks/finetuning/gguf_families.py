"""Do llama.cpp and Ollama compute what transformers does, for each architecture of `export --gguf`?

    python -m benchmarks.finetuning.gguf_families

It needs `llama-server` and `ollama` on the PATH; conda-forge has both. Install them in two
environments, since Ollama crashes beside llama.cpp's libraries.

The models are small and random, with tokenizers of each kind. Each program is sent a chat of four
messages. The figure is by how much the log probability of its first token differs from the largest
in transformers.
"""

import json
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from tokenizers import Regex, Tokenizer, decoders, models, pre_tokenizers, processors, trainers
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer, PreTrainedTokenizerFast

from benchmarks.harness.model_servers import OLLAMA_OPTIONS, llama_cpp, llama_cpp_version, ollama
from benchmarks.harness.reporting import RESULTS, machine, table, write
from p2pdiloco.data.tokenizing.tokenizer import byte_tokenizer
from p2pdiloco.export.gguf_file import write_gguf
from p2pdiloco.export.gguf_vocabulary import SPLITS

OUTPUT = RESULTS / "gguf_families"
TOLERANCE = 0.05
TEXT = "It's 12345 o'clock,  and   the café's\n\nopen: 日本 x=1;"
CHAT = [
    {"role": "system", "content": "Be brief."},
    {"role": "user", "content": "What time is it?"},
    {"role": "assistant", "content": TEXT},
    {"role": "user", "content": "And then?"},
]
TEMPLATE = (
    "{% for m in messages %}<turn>{{ m.role }}\n{{ m.content }}<end>\n"
    "{% endfor %}{% if add_generation_prompt %}<turn>assistant\n{% endif %}"
)
SIZES = {"hidden_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4}
SIZES |= {"num_key_value_heads": 2, "intermediate_size": 96, "max_position_embeddings": 512}
_SCALED = {"rope_theta": 5e4, "factor": 4.0, "original_max_position_embeddings": 128}
_LLAMA_3 = _SCALED | {"rope_type": "llama3", "low_freq_factor": 1.0, "high_freq_factor": 4.0}
_LINEAR = {"rope_type": "linear", "factor": 2.0}
_EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32}
# The chat fits the window. With one of 16 tokens, Ollama 0.24 differed by 0.16 and llama.cpp not.
_GEMMA = {"num_hidden_layers": 6, "head_dim": 32, "query_pre_attn_scalar": 32}
_GEMMA |= {"sliding_window": 512}
CASES: list[tuple[str, str, dict[str, Any]]] = [
    ("llama", "bytes", {"tie_word_embeddings": True}),
    ("llama", "llama-bpe", {"rope_parameters": _LLAMA_3}),
    ("mistral", "sentencepiece", {"head_dim": 32, "rope_parameters": _LINEAR}),
    ("qwen2", "qwen2", {"rope_parameters": _SCALED | {"rope_type": "yarn"}}),
    ("qwen3", "qwen2", {"head_dim": 32}),
    ("qwen3_moe", "qwen2", _EXPERTS | {"norm_topk_prob": True}),
    ("gemma3_text", "sentencepiece", _GEMMA),
    ("gpt2", "gpt-2", {}),
]


def new_tokenizer(kind: str) -> PreTrainedTokenizerFast:
    if kind == "bytes":
        return byte_tokenizer()
    is_pieces, inner = kind == "sentencepiece", Tokenizer(models.BPE())
    if is_pieces:
        inner.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="never", split=False)
    else:
        pattern = next(steps[0] for steps, name in SPLITS.items() if name == kind)
        split = [] if kind == "gpt-2" else [pre_tokenizers.Split(Regex(pattern), "isolated")]
        level = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=not split)
        inner.pre_tokenizer = pre_tokenizers.Sequence([*split, level])
        inner.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=100 if is_pieces else 320,
        special_tokens=["<bos>", "<end>", "<turn>"],
        initial_alphabet=[] if is_pieces else pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    inner.train_from_iterator([TEXT.replace("日本", ""), "system user assistant"], trainer)
    if is_pieces:
        parts = json.loads(inner.to_str())
        size = len(parts["model"]["vocab"])
        parts["model"]["vocab"] |= {f"<0x{byte:02X}>": size + byte for byte in range(256)}
        parts["model"]["byte_fallback"] = True
        inner = Tokenizer.from_str(json.dumps(parts))
        inner.decoder = decoders.ByteFallback()
    inner.post_processor = processors.TemplateProcessing("<bos> $A", special_tokens=[("<bos>", 0)])
    return PreTrainedTokenizerFast(tokenizer_object=inner, bos_token="<bos>", eos_token="<end>")


@torch.no_grad()
def write_case(folder: Path, model_type: str, kind: str, options: dict[str, Any]) -> float:
    """Returns the log probability of the likeliest first token."""
    tokenizer = new_tokenizer(kind)
    tokenizer.chat_template = (tokenizer.bos_token or "") + TEMPLATE
    ids = {"bos_token_id": None, "eos_token_id": None, "pad_token_id": None}
    table = SIZES | ids | {"vocab_size": len(tokenizer)} | options
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(model_type, **table)).eval()
    for parameter in model.parameters():
        parameter.add_(torch.randn_like(parameter), alpha=0.15)
    for token in range(len(tokenizer)):  # the servers hold back what is no whole character
        if not ((text := tokenizer.decode([token])).isascii() and text.isalnum()):
            model.get_output_embeddings().weight[token] *= 0.2
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    write_gguf(folder, folder, "model", "f16")
    prompt = AutoTokenizer.from_pretrained(folder).apply_chat_template(
        CHAT, add_generation_prompt=True, return_dict=False
    )
    return float(model(torch.tensor([prompt])).logits[0, -1].log_softmax(-1).max())


def main() -> int:
    rows: list[list[Any]] = []
    with TemporaryDirectory() as scratch, ollama() as (ask_ollama, create):
        for index, (model_type, kind, options) in enumerate(CASES):
            folder, name = Path(scratch, str(index)), f"case{index}"
            expected = write_case(folder, model_type, kind, options)
            body = {"messages": CHAT, "logprobs": True, "stream": False}
            with llama_cpp(folder / "model-f16.gguf") as (ask, _):
                reply = ask("v1/chat/completions", body | {"temperature": 0, "max_tokens": 1})
            firsts = [reply["choices"][0]["logprobs"]["content"][0]]
            create(name, folder / "Modelfile")
            settings = {"model": name, "options": OLLAMA_OPTIONS | {"num_predict": 1}}
            firsts.append(
                ask_ollama("api/chat", body | settings | {"keep_alive": 0})["logprobs"][0]
            )
            rope = options.get("rope_parameters", {}).get("rope_type", "")
            errors = [round(abs(first["logprob"] - expected), 4) for first in firsts]
            rows.append([model_type, kind, rope, *errors])
        programs = [
            f"llama.cpp {llama_cpp_version()}",
            f"Ollama {ask_ollama('api/version')['version']}",
        ]
    columns = ["architecture", "tokenizer", "RoPE scaling", *programs]
    head = (
        "# GGUF files of each architecture\n\n"
        "Command: `python -m benchmarks.finetuning.gguf_families`. Small random models in f16. "
        "The difference from transformers in the log probability of an answer's first token."
    )
    result = {"machine": machine(), "columns": columns, "rows": rows}
    write(OUTPUT, result, f"{head}\n\n{table(columns, rows)}", {"sizes": SIZES, "cases": CASES})
    return any(error > TOLERANCE for row in rows for error in row[-2:])


if __name__ == "__main__":
    sys.exit(main())
