"""Measures a checkpoint's loss with transformers alone, so that no fault of ours can hide in it."""

from collections.abc import Iterable
from pathlib import Path

import torch
from torch.nn.functional import cross_entropy
from transformers import AutoModelForCausalLM, AutoTokenizer

Chat = list[dict[str, str]]


@torch.no_grad()
def answer_loss(checkpoint: str | Path, chats: Iterable[Chat]) -> float:
    """Returns the nats per token of the text of each chat's last message."""
    tokenizer = AutoTokenizer.from_pretrained(checkpoint)
    model = AutoModelForCausalLM.from_pretrained(checkpoint, dtype=torch.float32)
    losses = []
    for *history, last in chats:
        prompt = tokenizer.apply_chat_template(history, add_generation_prompt=True)["input_ids"]
        answer = tokenizer.encode(last["content"], add_special_tokens=False)
        logits = model(torch.tensor([prompt + answer])).logits[0, len(prompt) - 1 : -1]
        losses.append(cross_entropy(logits, torch.tensor(answer), reduction="none"))
    return float(torch.cat(losses).mean())
