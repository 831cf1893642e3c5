"""The baseline of `preparation.py`: rows are tokenized as a plain script with `datasets` does it.

It maps `apply_chat_template` over the rows. That drops the reasoning of a chat's earlier answers,
which p2pdiloco learns, and neither holds rows out nor tests the model.
"""

from pathlib import Path
from typing import Any

from datasets import load_dataset
from transformers import AutoTokenizer

LENGTH = 8192


def prepare(model: str, data: str, cache: str) -> None:
    tokenizer = AutoTokenizer.from_pretrained(model)

    def ids(messages: list[dict[str, str]], *, is_prompt: bool = False) -> list[int]:
        encoded = tokenizer.apply_chat_template(messages, add_generation_prompt=is_prompt)
        return list(encoded["input_ids"][:LENGTH])

    def tokenized(row: dict[str, Any]) -> dict[str, list[int]]:
        if "messages" in row:
            return {"input_ids": ids(row["messages"])}
        question = {"role": "user", "content": row["question"]}
        num_asked = len(ids([question], is_prompt=True))
        tokens = ids([question, {"role": "assistant", "content": row["answer"]}])
        mask = [0] * num_asked + [1] * (len(tokens) - num_asked)
        return {"input_ids": tokens, "completion_mask": mask}

    builder = Path(data).suffix.removeprefix(".").replace("jsonl", "json")
    rows = load_dataset(builder, data_files=data, cache_dir=cache, split="train")
    rows.map(tokenized, remove_columns=rows.column_names)
