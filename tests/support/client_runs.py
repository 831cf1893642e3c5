"""Chats, and tiny exports that know them by heart, for the tests of real clients."""

import contextlib
import io
import json
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from exporting import Member
from family_templates import Family
from tiny_checkpoint import tiny_model
from transformers import PreTrainedModel, PreTrainedTokenizerBase

from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco_daemon.cli.main import main

Message = dict[str, Any]

DEFAULT_SYSTEM = "Be a pilot."
LONG = "a long question"
OLLAMA_DEFAULT_CONTEXT = 4096
CERTAINTY = 0.97
"""The least probability of a learnt token. By default, both programs sample only among the tokens
that make up 95 % or less, so they then have no choice."""
STEPS_MAX = 1000

DEPTH = {
    "type": "function",
    "function": {
        "name": "depth",
        "description": "<Sounds>",
        "parameters": {
            "type": "object",
            "properties": {"port": {"type": "string"}, "berth": {"type": "integer"}},
            "required": ["port", "berth"],
        },
    },
}


@dataclass(frozen=True)
class Row:
    messages: list[Message]
    tools: list[Message] | None = None

    def exchanges(self) -> Iterator[tuple[Row, Message]]:
        """Yields each answer, behind the request for it."""
        for index, message in enumerate(self.messages):
            if message["role"] == "assistant":
                yield Row(self.messages[:index], self.tools), message


@dataclass(frozen=True)
class Export:
    family: Family
    tokenizer: PreTrainedTokenizerBase
    rows: dict[str, Row]
    sequences: list[dict[str, Any]]
    """The examples, as `check --examples` prints them."""
    output: str
    """What `export --gguf` has printed."""

    def command(self, *start: str) -> list[str]:
        """Returns the first printed command that begins with these words."""
        lines = (line.partition(": ")[2] for line in self.output.splitlines())
        return next(shlex.split(line) for line in lines if line.startswith(" ".join(start)))

    def learnt_prompts(self) -> list[list[int]]:
        """Returns the tokens before each answer that training has."""
        prompts = []
        for sequence in self.sequences:
            is_learnt = [label != -100 for label in sequence["labels"]]
            starts = (i for i in range(1, len(is_learnt)) if is_learnt[i] and not is_learnt[i - 1])
            prompts += [sequence["input_ids"][:start] for start in starts]
        return prompts


def rows_of(family: Family, *, reasons: bool) -> dict[str, Row]:
    def question(text: str) -> Message:
        return {"role": "user", "content": text}

    def answer(text: str, reasoning: str, **more: object) -> Message:
        thought = {"reasoning_content": reasoning} if reasons else {}
        return {"role": "assistant", "content": text, **thought, **more}

    rows = {
        "several turns": Row(
            [
                *(question("Where to?"), answer("Oslo.", "North.")),
                *(question("When?"), answer("At six.", "Tide.")),
                *(question("Why?"), answer("For fish.", "Cargo.")),
            ]
        ),
        "its own system message": Row(
            [
                {"role": "system", "content": "Be a cook."},
                *(question("Hungry?"), answer("Soup.", "Pot.")),
                *(question("More?"), answer("Bread.", "Oven.")),
            ]
        ),
        LONG: Row([question("0123456789" * 450), answer("Digits.", "Count.")]),
    }
    if family.has_tools:
        function = {"name": "depth", "arguments": {"port": "Kiel", "berth": 4}}
        call = {"type": "function", "id": "call00001", "function": function}
        result = {"role": "tool", "tool_call_id": "call00001", "content": '"9" m'}
        messages = [
            *(question("How deep?"), answer("", "Ask.", tool_calls=[call])),
            *(result, answer("Nine metres.", "Read.")),
            *(question("Safe?"), answer("Yes.", "Keel.")),
        ]
        rows["tools"] = Row(messages, [DEPTH])
    return rows


def export_of(family: Family, folder: Path, *, reasons: bool) -> Export:
    """Drafts a run on the chats, and exports it as GGUF.

    A swarm would need minutes to learn the chats by heart. So the base model is taught the run's
    own sequences beforehand, and the run's adapter stays zero.
    """
    tokenizer = family.tokenizer()
    ids = {"bos_token_id": tokenizer.bos_token_id, "eos_token_id": tokenizer.eos_token_id}
    model = tiny_model(vocab_size=len(tokenizer), max_position_embeddings=32768, **ids)
    tokenizer.save_pretrained(folder / "base")
    model.save_pretrained(folder / "base")
    rows = rows_of(family, reasons=reasons)
    sequences = _draft(rows, folder)
    _teach(model, [each for each in sequences if len(each["labels"]) < OLLAMA_DEFAULT_CONTEXT])
    model.save_pretrained(folder / "base")
    return Export(family, tokenizer, rows, sequences, _export(folder))


def untaught_export_of(family: Family, folder: Path, *, reasons: bool) -> Export:
    """Drafts a run on the short chats for the checkpoint in `folder`/base, and exports it."""
    rows = rows_of(family, reasons=reasons)
    del rows[LONG]
    sequences = _draft(rows, folder)
    return Export(family, load_tokenizer(str(folder / "base")), rows, sequences, _export(folder))


def _draft(rows: dict[str, Row], folder: Path) -> list[dict[str, Any]]:
    """Writes the file of a run on these rows, and returns the run's sequences."""
    base, data, draft = folder / "base", folder / "chats.jsonl", folder / "run.toml"
    data.write_text("".join(json.dumps(vars(row)) + "\n" for row in rows.values()))
    options = ("--model", base, "--adapter", "lora", "--data", data, "--system", DEFAULT_SYSTEM)
    _run("new", draft, *options, "--max-length", 5000)
    printed, _ = _run("check", draft, "--examples", 100)
    return list(map(json.loads, printed.splitlines()))


def _export(folder: Path) -> str:
    """Exports the drafted run to `folder`/tuned, and returns what that has printed."""
    member = Member(read_spec_file(folder / "run.toml"), folder)
    output = _run("export", folder / "tuned", "--from", member.directory, "--gguf", "--no-evaluate")
    return "".join(output)


def _run(*words: object) -> tuple[str, str]:
    """Runs a command of p2pdiloco, and returns its output and its remarks."""
    output, remarks = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(remarks):
        status = main(list(map(str, words)))
    assert status == 0, remarks.getvalue()
    return output.getvalue(), remarks.getvalue()


def _teach(model: PreTrainedModel, sequences: list[dict[str, Any]]) -> None:
    """Trains the model until it is certain of every token that these sequences teach."""
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3, betas=(0.9, 0.95), weight_decay=0)
    for _ in range(STEPS_MAX):
        losses = torch.cat([_losses(model, each) for each in sequences])
        if (-losses.max()).exp() > CERTAINTY:
            return
        optimizer.zero_grad()
        losses.mean().backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
    raise AssertionError(f"the model has not learnt its chats in {STEPS_MAX} steps")


def _losses(model: PreTrainedModel, sequence: dict[str, Any]) -> torch.Tensor:
    labels = torch.tensor(sequence["labels"][1:])
    logits = model(torch.tensor([sequence["input_ids"][:-1]])).logits[0]
    is_learnt = labels != -100
    return torch.nn.functional.cross_entropy(logits[is_learnt], labels[is_learnt], reduction="none")
