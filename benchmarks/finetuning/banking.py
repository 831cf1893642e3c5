"""Questions to a bank with their intents, from BANKING77 (PolyAI, CC BY 4.0)."""

import csv
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from transformers import PreTrainedTokenizerBase

TRAIN_FILE, TEST_FILE = "banking77-train.csv", "banking77-test.csv"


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
