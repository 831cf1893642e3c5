"""`train` teaches a model to read and to write tokens that were added to it untrained."""

import json
from pathlib import Path

import pytest
import torch
from tiny_checkpoint import tiny_model, write_checkpoint
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.harness.daemons import PATIENCE_S, PagedDaemon, free_port

pytestmark = [pytest.mark.loopback, pytest.mark.slow]

ANSWERS = {"<formal>": "<bow>", "<casual>": "<wave>"}
TEMPLATE = (
    "{% for m in messages %}"
    "{{ '<turn>' ~ m.content if m.role == 'user' else m.content ~ '<end>' }}{% endfor %}"
)
"""Puts an answer right behind its question. Across a header, a random model would have to learn to
attend to the question, and it sometimes settles on guessing before it has."""


def write_resized_model(folder: Path) -> None:
    """The new rows are all equal, so that frozen ends could tell none of the tokens apart."""
    tokenizer = AutoTokenizer.from_pretrained(write_checkpoint(folder))
    num_new = tokenizer.add_tokens([*ANSWERS, *ANSWERS.values()], special_tokens=True)
    model = tiny_model(vocab_size=len(tokenizer), tie_word_embeddings=True)
    rows = model.get_input_embeddings().weight.data
    rows[-num_new:] = rows.mean(0)
    write_checkpoint(folder, model)
    tokenizer.chat_template = TEMPLATE
    tokenizer.save_pretrained(folder)


@pytest.mark.exhaustive
def test_the_export_answers_each_new_token_with_its_own(tmp_path: Path) -> None:
    write_resized_model(tmp_path / "base")
    rows = [{"question": question, "answer": answer} for question, answer in ANSWERS.items()]
    (tmp_path / "chats.json").write_text(json.dumps(rows * 300))
    what = ["--model", str(tmp_path / "base"), "--data", str(tmp_path / "chats.json")]
    where = ["--listen", "127.0.0.1", "--no-upnp", "--port", str(free_port()), "--status-port", "0"]
    owner = PagedDaemon(tmp_path / "owner", ["train", str(tmp_path / "a.toml"), *what, *where])
    try:
        assert owner.process.wait(PATIENCE_S) == 0, owner.words()
    finally:
        owner.end()

    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "a-model")
    model = AutoModelForCausalLM.from_pretrained(tmp_path / "a-model")
    for question, answer in ANSWERS.items():
        chat = [{"role": "user", "content": question}]
        prompt = tokenizer.apply_chat_template(chat, add_generation_prompt=True)["input_ids"]
        logits = model(torch.tensor([prompt])).logits[0, -1]
        assert tokenizer.decode([int(logits.argmax())]) == answer, owner.words()
