"""A small random chat model with a tokenizer of its own, and chats to train it on."""

import json
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedModel, PreTrainedTokenizerFast

from p2pdiloco_daemon.workflows.demo.sample_data import SAMPLE_QUESTION, write_word_problems

END_OF_TURN = 2
SIZES = {
    "vocab_size": 320,
    "hidden_size": 64,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "max_position_embeddings": 256,
}
TEMPLATE = (
    "{% for m in messages %}<turn>{{ m.role }}\n{{ m.content }}<end>\n{% endfor %}"
    "{% if add_generation_prompt %}<turn>assistant\n{% endif %}"
)


def tiny_model(model_type: str = "llama", **options: object) -> PreTrainedModel:
    ids = {"bos_token_id": None, "eos_token_id": 0, "pad_token_id": None}
    torch.manual_seed(0)
    return AutoModelForCausalLM.from_config(
        AutoConfig.for_model(model_type, **SIZES | ids | options)
    )


def write_checkpoint(folder: Path, model: PreTrainedModel | None = None) -> Path:
    (model or tiny_model()).save_pretrained(folder)
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=SIZES["vocab_size"],
        special_tokens=["<eos>", "<turn>", "<end>"],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokenizer.train_from_iterator([SAMPLE_QUESTION, "user\nassistant\nWork\nAnswer"], trainer)
    PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, eos_token="<eos>", chat_template=TEMPLATE, model_max_length=256
    ).save_pretrained(folder)
    return folder


def write_chats(path: Path, count: int = 100) -> Path:
    write_word_problems(path, count)
    return path


def unseen_chats(num_seen: int = 100) -> list[list[dict[str, str]]]:
    """Returns about 32 further chats, none of which `write_chats` writes for that count."""
    with TemporaryDirectory() as folder:
        lines = write_chats(Path(folder, "chats.jsonl"), num_seen + 32).read_text().splitlines()
    rows = [json.loads(line) for line in lines[num_seen:] if line not in lines[:num_seen]]
    return [
        [
            {"role": "user", "content": row["question"]},
            {"role": "assistant", "content": row["answer"]},
        ]
        for row in rows
    ]
