"""Scores the model that an arm of `benchmarks.finetuning.real_clock` has saved.

Shapes: B questions, S tokens, A answer tokens, D the model's width, V the vocabulary.
"""

import copy
from collections.abc import Iterator, Sequence
from itertools import takewhile
from pathlib import Path

import torch
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.finetuning.banking import Question

BATCH_SIZE = 8

Chat = tuple[list[int], list[int]]
"""The tokens of a prompt and of its answer."""


@torch.no_grad()
def score(folder: Path, questions: Sequence[Question]) -> dict[str, float]:
    """Returns the loss per answer token, and how many answers greedy decoding gives exactly.

    It gives an answer just if each token is the likeliest in its place, so one pass tells.
    """
    tokenizer = AutoTokenizer.from_pretrained(folder)
    chats = sorted((each.tokens(tokenizer) for each in questions), key=lambda c: len(c[0] + c[1]))
    num_right = 0
    nats = 0.0
    for (_, answer), logits_av in zip(chats, _answer_logits(folder, chats), strict=True):
        num_right += logits_av.argmax(-1).tolist() == answer
        nats += cross_entropy(logits_av, torch.tensor(answer), reduction="sum").item()
    num_tokens = sum(len(answer) for _, answer in chats)
    return {"loss": round(nats / num_tokens, 4), "right": num_right, "tested": len(chats)}


def _answer_logits(folder: Path, chats: Sequence[Chat]) -> Iterator[torch.Tensor]:
    """Yields each answer's logits in float32. The start that all prompts share is computed once."""
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    columns = zip(*(prompt[:-1] for prompt, _ in chats), strict=False)
    prefix = [column[0] for column in takewhile(lambda each: len(set(each)) == 1, columns)]
    prefix_cache = model.model(torch.tensor([prefix]), use_cache=True).past_key_values
    for start in range(0, len(chats), BATCH_SIZE):
        batch = chats[start : start + BATCH_SIZE]
        rows = [torch.tensor(prompt[len(prefix) :] + answer[:-1]) for prompt, answer in batch]
        cache = copy.deepcopy(prefix_cache)
        cache.batch_repeat_interleave(len(batch))
        tokens_bs = pad_sequence(rows, batch_first=True)  # no token attends to the padding after it
        hidden_bsd = model.model(tokens_bs, cache=cache).last_hidden_state
        lengths = [len(answer) for _, answer in batch]
        before_answers = [
            hidden_sd[len(row) - length : len(row)]
            for hidden_sd, row, length in zip(hidden_bsd, rows, lengths, strict=True)
        ]
        yield from model.lm_head(torch.cat(before_answers)).split(lengths)
