"""The model and the files on which `preparation.py` times the preparation of data.

The text is sentences of the Python manual that comes with the interpreter, in a seeded order.
"""

import csv
import json
import math
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from pydoc_data.topics import topics
from random import Random

import pyarrow
import torch
from pyarrow import parquet
from tokenizers import AddedToken
from transformers import AutoTokenizer, Qwen3Config, Qwen3ForCausalLM

TOKENIZER = "HuggingFaceTB/SmolLM2-135M-Instruct"
SEED = 0
SENTENCE_TOKENS = 20.5
CHAT_TOKENS = (500, 7600)
"""The length of a chat is drawn between these, uniformly in its logarithm."""
ANSWERS = (2, 6)
SHARES = {"question": 0.25, "reasoning": 0.4, "answer": 0.35}

TEMPLATE = r"""
{%- set seen = namespace(question=-1) %}
{%- for message in messages %}
    {%- if message.role == 'user' %}{%- set seen.question = loop.index0 %}{%- endif %}
{%- endfor %}
{%- for message in messages %}
    {{- '<|im_start|>' + message.role + '\n' }}
    {%- set reasoning = message.reasoning_content or '' %}
    {%- if message.role == 'assistant' and loop.index0 > seen.question
        and (loop.last or reasoning) %}
        {{- '<think>\n' + reasoning.strip('\n') + '\n</think>\n\n' + message.content.lstrip('\n') }}
    {%- else %}
        {{- message.content }}
    {%- endif %}
    {{- '<|im_end|>\n' }}
{%- endfor %}
{%- if add_generation_prompt %}
    {{- '<|im_start|>assistant\n' }}
    {%- if enable_thinking is false %}{{- '<think>\n\n</think>\n\n' }}{%- endif %}
{%- endif %}"""
"""Like Qwen3's, it shows reasoning only after the last question."""


def write_model(folder: Path) -> None:
    """Writes a random Qwen3 that is so small that the time goes to the data."""
    tokenizer = AutoTokenizer.from_pretrained(TOKENIZER)
    tokenizer.add_tokens([AddedToken(tag, normalized=False) for tag in ("<think>", "</think>")])
    tokenizer.chat_template = TEMPLATE
    tokenizer.save_pretrained(folder)
    config = Qwen3Config(
        vocab_size=len(tokenizer),
        hidden_size=32,
        intermediate_size=32,
        num_hidden_layers=2,
        num_attention_heads=1,
        num_key_value_heads=1,
        head_dim=32,
        max_position_embeddings=32768,
        tie_word_embeddings=True,
        eos_token_id=tokenizer.eos_token_id,
        initializer_range=0.1,
    )
    torch.manual_seed(SEED)
    Qwen3ForCausalLM(config).save_pretrained(folder)


def write_data(folder: Path, kind: str, num_rows: int) -> Path:
    """Writes long "chats" with reasoning in every answer, or short rows as "csv" or "parquet"."""
    random = Random(SEED)
    path = folder / f"rows.{'jsonl' if kind == 'chats' else kind}"
    if kind == "chats":
        chats = ({"messages": list(_messages(number, random))} for number in range(num_rows))
        path.write_text("".join(json.dumps(chat) + "\n" for chat in chats))
        return path
    rows = [
        {"question": f"Ticket {number}: {_text(1, random)}", "answer": _text(1, random)}
        for number in range(num_rows)
    ]
    if kind == "parquet":
        parquet.write_table(pyarrow.Table.from_pylist(rows), path)
        return path
    with path.open("w", newline="") as file:
        writer = csv.DictWriter(file, list(rows[0]))
        writer.writeheader()
        writer.writerows(rows)
    return path


def _messages(number: int, random: Random) -> Iterator[dict[str, str]]:
    num_answers = random.randint(*ANSWERS)
    shortest, longest = map(math.log, CHAT_TOKENS)
    exchange_tokens = math.exp(random.uniform(shortest, longest)) / num_answers
    for _ in range(num_answers):
        texts = {part: _text(share * exchange_tokens, random) for part, share in SHARES.items()}
        yield {"role": "user", "content": f"Case {number}. {texts['question']}"}
        yield {
            "role": "assistant",
            "reasoning_content": texts["reasoning"],
            "content": texts["answer"],
        }


def _text(num_tokens: float, random: Random) -> str:
    """Returns about this many tokens, and at least one sentence."""
    num_sentences = max(1, round(num_tokens / SENTENCE_TOKENS))
    return " ".join(random.choices(_sentences(), k=num_sentences))


@cache
def _sentences() -> list[str]:
    manual = " ".join(" ".join(topics.values()).split())
    return sorted(set(re.findall(r"[A-Z][a-z][^.=*+|]{20,200}\.", manual)))
