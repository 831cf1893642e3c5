"""Questions to a bank with their intents, from BANKING77 (PolyAI, CC BY 4.0), and a model's
accuracy on them.

Shapes: B questions, S tokens, D the model's width.
"""

import copy
import csv
from collections.abc import Sequence
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

import torch
from torch.nn.utils.rnn import pad_sequence
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedTokenizerBase

TRAIN_FILE, TEST_FILE = "banking77-train.csv", "banking77-test.csv"
BATCH_SIZE = 20


class Question(NamedTuple):
    """A row of the data set."""

    text: str
    category: str

    def chat(self) -> dict[str, list[dict[str, str]]]:
        """Returns it in TRL's conversational format."""
        return {
            "prompt": [{"role": "user", "content": self.text}],
            "completion": [{"role": "assistant", "content": self.category}],
        }

    def tokens(self, tokenizer: PreTrainedTokenizerBase) -> tuple[list[int], list[int]]:
        """Returns the tokens of the prompt, and those of the answer with its end."""
        prompt = tokenizer.apply_chat_template(
            self.chat()["prompt"], add_generation_prompt=True, tokenize=False
        )
        return tokenizer.encode(prompt), tokenizer.encode(self.category + tokenizer.eos_token)


def read_questions(path: Path, num_categories: int) -> list[Question]:
    """Returns the rows of the file's first categories."""
    with path.open(newline="") as file:
        questions = [Question(**row) for row in csv.DictReader(file)]
    wanted = categories_of(questions)[:num_categories]
    return [each for each in questions if each.category in wanted]


def categories_of(questions: Sequence[Question]) -> list[str]:
    return list(dict.fromkeys(each.category for each in questions))


def write_questions(
    path: Path, questions: Sequence[Question], columns: Sequence[str] = Question._fields
) -> None:
    with path.open("w", newline="") as file:
        csv.writer(file).writerows([columns, *questions])


@torch.no_grad()
def count_right(folder: Path, questions: Sequence[Question]) -> int:
    """Returns how many questions the saved model answers with their category, in float32.

    Greedy decoding gives an answer just if each of its tokens is the likeliest in its place, so one
    pass tells. The tokens with which all prompts begin are computed once.
    """
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    chats = sorted((each.tokens(tokenizer) for each in questions), key=lambda c: len(c[0] + c[1]))
    columns = zip(*(prompt[:-1] for prompt, _ in chats), strict=False)
    prefix = [column[0] for column in takewhile(lambda each: len(set(each)) == 1, columns)]
    prefix_cache = model.model(torch.tensor([prefix]), use_cache=True).past_key_values
    num_right = 0
    for start in range(0, len(chats), BATCH_SIZE):
        batch = chats[start : start + BATCH_SIZE]
        rows = [torch.tensor(prompt[len(prefix) :] + answer[:-1]) for prompt, answer in batch]
        cache = copy.deepcopy(prefix_cache)
        cache.batch_repeat_interleave(len(batch))
        tokens_bs = pad_sequence(rows, batch_first=True)  # no token attends to the padding after it
        hidden_bsd = model.model(tokens_bs, cache=cache).last_hidden_state
        answers = [answer for _, answer in batch]
        before_answers = [
            hidden_sd[len(row) - len(answer) : len(row)]
            for hidden_sd, row, answer in zip(hidden_bsd, rows, answers, strict=True)
        ]
        likeliest = model.lm_head(torch.cat(before_answers)).argmax(-1)
        given = likeliest.split([len(answer) for answer in answers])
        num_right += sum(a.tolist() == b for a, b in zip(given, answers, strict=True))
    return num_right
