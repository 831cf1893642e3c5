"""A model of one layer, and long chats that each repeat their own few words of a vocabulary."""

import json
from pathlib import Path
from random import Random
from string import ascii_lowercase

import torch
from transformers import AutoConfig, AutoModelForCausalLM

from p2pdiloco.data.tokenizing.tokenizer import byte_tokenizer

CHAT_TOKENS = 3000
NUM_HELD_OUT = 20
NUM_WORDS = 100
WORDS_PER_CHAT = 10
TEMPLATE = (
    "{% for m in messages %}{{ m.role }}:{{ m.content }}<end>{% endfor %}"
    "{% if add_generation_prompt %}assistant:{% endif %}"
)


def write_workload(folder: Path, num_chats: int, seed: int) -> None:
    """Writes the checkpoint `base`, and the chats of `chats.jsonl` and `other.jsonl`."""
    tokenizer = byte_tokenizer()
    tokenizer.add_special_tokens({"eos_token": "<end>"})
    tokenizer.chat_template = TEMPLATE
    tokenizer.save_pretrained(folder / "base")
    config = AutoConfig.for_model(
        "llama",
        vocab_size=len(tokenizer),
        hidden_size=16,
        intermediate_size=32,
        num_hidden_layers=1,
        num_attention_heads=1,
        max_position_embeddings=4096,
        bos_token_id=None,
        eos_token_id=tokenizer.eos_token_id,
    )
    torch.manual_seed(seed)
    AutoModelForCausalLM.from_config(config).save_pretrained(folder / "base")
    random = Random(seed)
    vocabulary = ["".join(random.choices(ascii_lowercase, k=4)) for _ in range(NUM_WORDS)]
    for name, count in {"chats": num_chats, "other": NUM_HELD_OUT}.items():
        rows = []
        for _ in range(count):
            words = random.sample(vocabulary, WORDS_PER_CHAT)
            answer = " ".join(random.choices(words, k=CHAT_TOKENS // 5))
            rows.append(json.dumps({"question": words[0], "answer": answer}))
        (folder / f"{name}.jsonl").write_text("\n".join(rows))
