"""Does the model that comes out know what it was taught, wherever it is asked? Needs `ollama`.

    python -m benchmarks.finetuning.facts [--seed 1] [-- OPTIONS OF train]

Two members teach SmolLM2-135M-Instruct 20 invented facts with `train` and its defaults, each fact
as one question and its answer. They then teach it 10 more, starting from the exported adapter.

After each round, its questions go to the merged export in `sample`, to the adapter in peft, and to
the GGUF file in Ollama. An answer counts if it has the fact's value and ends by itself. The models
take their likeliest tokens, except in the row for the default temperature of `sample`.

Defaults were chosen with seed 0.
"""

import argparse
import io
import json
import random
import re
from collections.abc import Callable, Sequence
from contextlib import ExitStack, redirect_stderr, redirect_stdout
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from peft import AutoPeftModelForCausalLM
from transformers import AutoTokenizer

from benchmarks.harness.daemons import NodeProcess, PagedDaemon, free_port
from benchmarks.harness.model_servers import OLLAMA_OPTIONS, Ask, ollama
from benchmarks.harness.reporting import RESULTS, table, write
from p2pdiloco_bootstrap.membership.invite import PREFIX
from p2pdiloco_daemon.cli.demo import CHAT_MODEL
from p2pdiloco_daemon.cli.main import main as p2pdiloco
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import read_members
from p2pdiloco_daemon.owner.preflight.signing import read_signed_spec
from p2pdiloco_daemon.system.libraries import quiet_libraries

OUTPUT = RESULTS / "facts"
ROUNDS = (20, 10)
ANSWER_TOKENS = 48
TRAINING_S = 3600.0

_SYLLABLES = "bar cal dor fen gal hul jor kem lin mor nav os pel quin ros sil tar vel wyn zor"
_KINDS = (
    ("What is the capital of {}?", "Which city is {}'s capital?", "The capital of {} is {}."),
    ("Who founded {}?", "By whom was {} founded?", "{} was founded by {}."),
    ("What is the name of {}'s cat?", "What is {}'s cat called?", "{}'s cat is called {}."),
    ("Which river runs through {}?", "Name the river of {}.", "{} lies on the river {}."),
    ("In what year was {} Tower built?", "When was {} Tower built?", "{} Tower was built in {}."),
)

Answer = Callable[[str], tuple[str, bool]]
"""Takes a question, and returns the answer and whether it has ended by itself."""


@dataclass(frozen=True, slots=True)
class Fact:
    question: str
    reworded: str
    """It is never trained on."""
    answer: str
    value: str


def invented_facts(count: int, seed: int) -> list[Fact]:
    rng, syllables = random.Random(seed), _SYLLABLES.split()
    names = iter(rng.sample([(a + b).title() for a in syllables for b in syllables], 2 * count))
    facts = []
    for index in range(count):
        question, reworded, answer = _KINDS[index % len(_KINDS)]
        name, value = (
            next(names),
            str(rng.randrange(1100, 1900)) if "year" in question else next(names),
        )
        facts.append(
            Fact(question.format(name), reworded.format(name), answer.format(name, value), value)
        )
    return facts


def teach(folder: Path, model: str, facts: Sequence[Fact], options: Sequence[str]) -> Path:
    """Runs `train` and a friend's `join` to their end. Returns the bootstrap peer's directory."""
    folder.mkdir()
    rows = (json.dumps({"question": each.question, "answer": each.answer}) for each in facts)
    (data := folder / "facts.jsonl").write_text("\n".join(rows))
    words = ["train", folder / "facts.toml", "--model", model, "--data", data, "--wait-for", 2]
    words += ["--listen", "127.0.0.1", "--port", free_port(), "--status-port", 0, *options]
    words += ["--dir", folder / "first", "--out", folder / "merged"]
    with ExitStack() as stack:
        stack.callback((owner := PagedDaemon(folder / "owner", [*map(str, words)])).end)
        stack.callback(NodeProcess(folder / "friend", owner.line_starting(PREFIX)).end)
        assert owner.process.wait(TRAINING_S) == 0, owner.words()
    for form in ("adapter", "gguf"):
        _command("export", folder / form, "--from", folder / "first", f"--{form}", "--no-evaluate")
    return folder / "first"


def in_sample(export: Path, options: Sequence[object], question: str) -> tuple[str, bool]:
    said, notes = _command(
        "sample", export, "--prompt", question, "--tokens", ANSWER_TOKENS, *options
    )
    return said, "--tokens" not in notes


def in_peft(model: Any, tokenizer: Any, question: str) -> tuple[str, bool]:
    prompt = tokenizer.apply_chat_template(
        _chat(question), add_generation_prompt=True, return_tensors="pt"
    )
    tokens = model.generate(**prompt, max_new_tokens=ANSWER_TOKENS, do_sample=False)
    answer = tokens[0, prompt["input_ids"].shape[1] :]
    return tokenizer.decode(answer, skip_special_tokens=True), len(answer) < ANSWER_TOKENS


def in_ollama(ask: Ask, question: str) -> tuple[str, bool]:
    options = OLLAMA_OPTIONS | {"num_predict": ANSWER_TOKENS}
    reply = ask(
        "api/chat",
        {"model": "facts", "messages": _chat(question), "stream": False, "options": options},
    )
    return reply["message"]["content"], reply["done_reason"] == "stop"


def examine(folder: Path, facts: Sequence[Fact], earlier: Sequence[Fact]) -> dict[str, Any]:
    """Returns the right answers, the questions and the wrong answers of each way to ask."""
    adapter = folder / "adapter"
    model = AutoPeftModelForCausalLM.from_pretrained(adapter, dtype=torch.float32)
    peft = partial(in_peft, model, AutoTokenizer.from_pretrained(adapter))
    found = {
        "sample": _marked(partial(in_sample, folder / "merged", ["--temperature", 0]), facts),
        "peft": _marked(peft, facts),
    }
    with ollama() as (ask, create):
        create("facts", folder / "gguf" / "Modelfile")
        found["Ollama"] = _marked(partial(in_ollama, ask), facts)
    found["sample, default temperature"] = _marked(partial(in_sample, folder / "merged", []), facts)
    found["peft, in other words"] = _marked(peft, facts, is_reworded=True)
    if earlier:
        found["peft, the earlier facts"] = _marked(peft, earlier)
    return found


def _marked(answer: Answer, facts: Sequence[Fact], *, is_reworded: bool = False) -> dict[str, Any]:
    wrong = []
    for fact in facts:
        text, has_ended = answer(fact.reworded if is_reworded else fact.question)
        if not (has_ended and re.search(rf"\b{fact.value}\b", text)):
            wrong.append([fact.value, text.strip()[:60]])
    return {"right": len(facts) - len(wrong), "of": len(facts), "first_wrong": wrong[:3]}


def _chat(question: str) -> list[dict[str, str]]:
    return [{"role": "user", "content": question}]


def _command(*words: object) -> tuple[str, str]:
    with redirect_stdout(out := io.StringIO()), redirect_stderr(err := io.StringIO()):
        status = p2pdiloco([*map(str, words)])
    assert status == 0, err.getvalue()
    return out.getvalue(), err.getvalue()


def report(rounds: dict[str, dict[str, Any]]) -> str:
    answers = [each["answers"] for each in rounds.values()]
    rows = [
        [way, *("{right} of {of}".format(**each[way]) if way in each else "" for each in answers)]
        for way in answers[-1]
    ]
    return (
        f"# Invented facts: answers that are right and end\n\n{table(['asked in', *rounds], rows)}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("options", nargs="*", help="of train, after --")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--keep", type=Path, help="a new directory for the logs and exports")
    parser.add_argument("--output", type=Path, default=OUTPUT)
    given = parser.parse_args()
    quiet_libraries()
    torch.set_num_threads(1)
    facts, model = invented_facts(sum(ROUNDS), given.seed), CHAT_MODEL
    rounds: dict[str, dict[str, Any]] = {}
    with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as scratch:
        (work := (given.keep or Path(scratch, "run")).absolute()).mkdir()
        for index, count in enumerate(ROUNDS):
            folder, name, start = work / str(index), f"round {index + 1}", sum(ROUNDS[:index])
            first = teach(folder, model, taught := facts[start : start + count], given.options)
            signed, book = read_signed_spec(first), read_members(first)
            assert signed and book
            rounds[name] = {
                "tokens_by_member": [each.tokens_merged for each in book.members],
                "answers": examine(folder, taught, facts[:start]),
            }
            spec = json.loads(
                signed.spec.model_dump_json(exclude={"genesis"}).replace(f"{work}/", "")
            )
            write(given.output, rounds, report(rounds), {"spec": spec, "options": given}, name)
            model = str(folder / "adapter")


if __name__ == "__main__":
    main()
