"""Tiny models whose tokenizers llama.cpp's converter accepts, and sums for them to learn."""

import json
from pathlib import Path

import sentencepiece
from transformers import GemmaTokenizer, PreTrainedTokenizerBase

from benchmarks.harness.families import FAMILIES
from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer
from p2pdiloco.export.settings import editing
from p2pdiloco.recipes import fine_tuning
from p2pdiloco.spec import AdapterSpec, DataSpec, InnerSpec, RunSpec
from p2pdiloco_daemon.workflows.demo.options import CHAT_MODEL

BATCH_SIZE, RATE = 2, 5e-3
SUMS = [(f"What is {a} plus {a + 7}?", f"Ahoy! That makes {2 * a + 7}.") for a in range(80)]
TEMPLATE = (
    "{% for m in messages %}{{ m.role }}:\n{{ m.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}assistant:\n{% endif %}"
)


def write_tokenizer(model_type: str, folder: Path) -> PreTrainedTokenizerBase:
    if not model_type.startswith("gemma"):
        tokenizer = load_tokenizer(CHAT_MODEL)
        tokenizer.chat_template = TEMPLATE
        tokenizer.save_pretrained(folder)
        with editing(folder / "tokenizer_config.json") as config:
            config["tokenizer_class"] = "GPT2Tokenizer"  # as SmolLM2 and Phi-4 are published
        return tokenizer
    with (folder / "tokenizer.model").open("wb") as file:
        sentencepiece.SentencePieceTrainer.train(
            sentence_iterator=(f"user: {question} assistant: {a}" for question, a in SUMS),
            model_writer=file,
            model_type="bpe",
            vocab_size=320,
            byte_fallback=True,
            add_dummy_prefix=False,
            normalization_rule_name="identity",
            bos_piece="<bos>",
            eos_piece="<eos>",
            control_symbols=["<pad>", "<mask>"],
            minloglevel=2,
        )
    tokenizer = GemmaTokenizer.from_pretrained(folder, add_bos_token=True)
    tokenizer.chat_template = "{{ bos_token }}" + TEMPLATE
    tokenizer.save_pretrained(folder)
    return tokenizer


def write_inputs(model_type: str, folder: Path) -> RunSpec:
    (base := folder / "base").mkdir()
    sizes = {"vocab_size": len(write_tokenizer(model_type, base)), "initializer_range": 0.15}
    FAMILIES[model_type].model(**sizes).save_pretrained(base)
    rows = (json.dumps({"question": question, "answer": answer}) for question, answer in SUMS)
    (sums := folder / "sums.jsonl").write_text("\n".join(rows))
    data = DataSpec(source="files", paths=(str(sums),))
    inner = InnerSpec(learning_rate=RATE, batch_size=BATCH_SIZE, batch_divisor=1)
    return fine_tuning("a", str(base), data, AdapterSpec(), 64).model_copy(update={"inner": inner})
