"""The rows of `benchmarks.convergence.own_data`, and the small Llama that is its base.

Members learn twenty intents of BANKING77, short problems of GSM8K, or verses of the Bible. The base
has learnt the other 57 intents, and other problems and verses.
"""

import csv
import json
from collections import Counter
from collections.abc import Collection, Sequence
from pathlib import Path
from random import Random
from typing import NamedTuple

import numpy as np
import tokenizers
import torch
import transformers

from benchmarks.convergence.own_data_cells import File
from p2pdiloco.data.records import Example
from p2pdiloco.learn.text import read_text
from p2pdiloco.protocol.learning.steering import decay_at
from p2pdiloco.spec import DataSpec

NUM_INTENTS = 20
INTENT_ROWS_MIN = 120
VOCABULARY_SIZE = 1024
SPECIAL_TOKENS = ["</s>", "<user>", "<assistant>"]
END, USER, ASSISTANT = range(len(SPECIAL_TOKENS))
CHAT_TEMPLATE = (
    "{% for m in messages %}<{{ m.role }}>{{ m.content }}</s>{% endfor %}"
    "{% if add_generation_prompt %}<assistant>{% endif %}"
)
BASE_STEPS = 1000
BASE_WARMUP_STEPS = 30
BASE_RATE = 5e-3
BASE_BATCH_SIZE = 6
BASE_LENGTH = 128


class Row(NamedTuple):
    question: str
    answer: str


class Rows:
    """Divides the data sets in `folder` among the base, the members' files and their tests."""

    def __init__(self, folder: Path) -> None:
        self._train = _questions(folder / "banking77-train.csv")
        self._test = _questions(folder / "banking77-test.csv")
        counts = Counter(row.answer for row in self._train)
        frequent = sorted(intent for intent in counts if counts[intent] >= INTENT_ROWS_MIN)
        self._intents = Random(0).sample(frequent, NUM_INTENTS)
        problems = _problems(folder / "gsm8k-train.jsonl")
        self._sums = problems[:700]
        self._verses = _verses()
        for rows in (self._train, self._sums, self._verses):
            Random(0).shuffle(rows)
        others = _with_answers(self._train, counts.keys() - self._intents)
        self.of_base = others + problems[700:800] + self._verses[700:1000]

    def to_train(self, file: File) -> list[Row]:
        texts = {"sums": self._sums[60:], "verses": self._verses[100:700]}
        rows = texts.get(file.topic) or self._part(self._train, file)
        return rows[: file.num_rows]

    def to_test(self, file: File) -> list[Row]:
        texts = {"sums": self._sums[:60], "verses": self._verses[:100]}
        return texts.get(file.topic) or self._part(self._test, file)

    def _part(self, questions: Sequence[Row], file: File) -> list[Row]:
        part = slice(file.part, None, file.num_parts)
        if file.topic == "mixed":
            return _with_answers(questions, self._intents)[part]
        return _with_answers(questions, self._intents[part])


def examples_of(
    rows: Sequence[Row], tokenizer: transformers.PreTrainedTokenizerBase
) -> list[Example]:
    """Returns the rows as chats, whose targets are the answers."""
    chats = [f"<user>{row.question}</s><assistant>{row.answer}</s>" for row in rows]
    return [
        Example(np.array(ids), np.arange(len(ids)) > ids.index(ASSISTANT))
        for ids in tokenizer(chats).input_ids
    ]


def write_base(rows: Sequence[Row], folder: Path) -> None:
    """Trains a tokenizer and a Llama of 0.17 M parameters on the rows, and saves both."""
    tokenizer = _trained_tokenizer(rows)
    tokenizer.save_pretrained(folder)
    shuffled = list(rows)
    Random(0).shuffle(shuffled)
    tokens = np.concatenate([each.tokens for each in examples_of(shuffled, tokenizer)])
    _trained_model(torch.from_numpy(tokens)).save_pretrained(folder)


def _trained_tokenizer(rows: Sequence[Row]) -> transformers.PreTrainedTokenizerBase:
    encoder = tokenizers.ByteLevelBPETokenizer(add_prefix_space=True)
    texts = (text for row in rows for text in row)
    encoder.train_from_iterator(
        texts, VOCABULARY_SIZE, show_progress=False, special_tokens=[*SPECIAL_TOKENS]
    )
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizers.Tokenizer.from_str(encoder.to_str()),
        eos_token=SPECIAL_TOKENS[END],
        add_prefix_space=True,
        chat_template=CHAT_TEMPLATE,
    )


def _trained_model(tokens: torch.Tensor) -> transformers.PreTrainedModel:
    torch.manual_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=VOCABULARY_SIZE,
        hidden_size=64,
        intermediate_size=192,
        num_hidden_layers=2,
        num_attention_heads=2,
        tie_word_embeddings=True,
        bos_token_id=None,
        eos_token_id=END,
    )
    model = transformers.LlamaForCausalLM(config)
    optimizer = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.95))
    chat_starts = (tokens[:-BASE_LENGTH] == USER).nonzero()
    for step in range(BASE_STEPS):
        factor = min((step + 1) / BASE_WARMUP_STEPS, decay_at(step, BASE_STEPS))
        optimizer.param_groups[0]["lr"] = BASE_RATE * factor
        starts = chat_starts[torch.randint(len(chat_starts), (BASE_BATCH_SIZE,))]
        batch = tokens[starts + torch.arange(BASE_LENGTH)]
        model(batch, labels=batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    return model


def _questions(path: Path) -> list[Row]:
    with path.open(newline="") as file:
        return [
            Row(each["text"].strip().lower(), each["category"].lower().replace("_", " "))
            for each in csv.DictReader(file)
        ]


def _problems(path: Path) -> list[Row]:
    """Returns GSM8K's problems, the shortest first."""
    with path.open() as file:
        rows = [Row(each["question"], each["answer"]) for each in map(json.loads, file)]
    return sorted(rows, key=lambda row: len(row.question + row.answer))


def _verses() -> list[Row]:
    """Returns distinct sentences of middling length, each cut after its eighth word."""
    sentences = dict.fromkeys(read_text(DataSpec()).decode().split(". "))
    return [
        Row(" ".join(words[:8]), " ".join(words[8:]))
        for words in map(str.split, sentences)
        if 20 < len(words) < 32
    ]


def _with_answers(rows: Sequence[Row], answers: Collection[str]) -> list[Row]:
    return [row for row in rows if row.answer in answers]
