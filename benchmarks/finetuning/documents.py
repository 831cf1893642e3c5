"""Does a model learn a document's facts better from its text, or from questions about it?

    python -m benchmarks.finetuning.documents

Six documents of four invented facts each are taught to SmolLM2-135M-Instruct in two ways: as raw
text, and as questions that SmolLM2-360M-Instruct has written with the prompt of
`examples/questions_from_documents.py`. The test asks for each fact in words that the teacher has
not seen. A greedy answer counts if it has the fact's value, and no other value of that kind.

Both arms train a LoRA adapter with plain peft, at the same constant rate, and are tested every 30
updates. An arm has levelled off once two tests in a row are no better than its best, which is its
score. The seed draws the facts, the questions, the adapter and the order of the rows.
"""

import random
import runpy
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import batched, islice
from statistics import mean
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.harness.reporting import REPOSITORY, RESULTS, table, write

OUTPUT = RESULTS / "documents"
STUDENT = "HuggingFaceTB/SmolLM2-135M-Instruct"
TEACHER = "HuggingFaceTB/SmolLM2-360M-Instruct"
SEEDS = (1, 2, 3)
NUM_QUESTIONS = 4
LEARNING_RATE = 1e-3
RANK = 8
UPDATES_PER_TEST = 30
TESTS_MIN = 4
"""Nothing may be right in the first tests, which is no plateau."""
TESTS_MAX = 12
PATIENCE = 2
BATCH_SIZES = {"raw text": 2, "questions": 8}
"""An update of either arm has eight facts."""
ANSWER_TOKENS = 32

_TOWNS = ("Arvenne", "Brisk", "Caldmoor", "Dornhavn", "Esterly", "Fennick")
_KINDS = (
    (
        "The harbour master of {} is {}.",
        "Tell me who runs the harbour of {}.",
        "Ilse Oskar Marit Tomas Greta Anton",
    ),
    (
        "{} earns most of its money from {}.",
        "Which product brings {} its income?",
        "copper honey violins salt wool marble",
    ),
    (
        "The bridge of {} was built in {}.",
        "Give the year from which {}'s bridge dates.",
        "1642 1718 1903 1287 1555 1836",
    ),
    (
        "The flag of {} shows a {}.",
        "Which animal would I see on {}'s flag?",
        "heron wolf badger salmon lynx falcon",
    ),
)
_EXAMPLE = runpy.run_path(str(REPOSITORY / "examples" / "questions_from_documents.py"))


@dataclass(frozen=True, slots=True)
class Fact:
    town: str
    sentence: str
    test: str
    value: str
    values: Sequence[str]
    """The values of this kind in all documents."""

    def is_in(self, answer: str) -> bool:
        return [each for each in self.values if each.lower() in answer.lower()] == [self.value]


type Row = tuple[list[int], list[int]]
"""The tokens that are only read, and those that are learnt."""


def main() -> None:
    torch.set_num_threads(1)
    runs = [run for seed in SEEDS for run in _trial(seed)]
    rows = []
    for arm in BATCH_SIZES:
        own = [run for run in runs if run["arm"] == arm]
        best = [max(run["accuracies"]) for run in own]
        updates = [UPDATES_PER_TEST * len(run["accuracies"]) for run in own]
        by_seed = ", ".join(f"{each:.0%}" for each in best)
        rows.append([arm, f"{mean(best):.0%}", by_seed, ", ".join(map(str, updates))])
    report = table(["Trained on", "Facts answered", "By seed", "Updates"], rows)
    settings = {"student": STUDENT, "teacher": TEACHER, "lr": LEARNING_RATE, "rank": RANK}
    write(OUTPUT, {"runs": runs}, report, settings)


def _trial(seed: int) -> Iterator[dict[str, Any]]:
    facts = _facts(random.Random(seed))
    documents = [" ".join(fact.sentence for fact in facts if fact.town == town) for town in _TOWNS]
    pairs = _questions(documents, seed)
    tokenizer = AutoTokenizer.from_pretrained(STUDENT, padding_side="left")

    def tokens(text: str) -> list[int]:
        return list(tokenizer(text).input_ids)

    end = tokenizer.eos_token
    arms = {
        "raw text": [(tokens(end), tokens(each + end)) for each in documents],
        "questions": [(tokens(_prompt(tokenizer, q)), tokens(a + end)) for q, a in pairs],
    }
    for arm, rows in arms.items():
        accuracies = _train(tokenizer, rows, BATCH_SIZES[arm], facts, seed)
        print(f"seed {seed}, {arm}: {accuracies}", flush=True)
        yield {"seed": seed, "arm": arm, "num_rows": len(rows), "accuracies": accuracies}


def _facts(draw: random.Random) -> list[Fact]:
    facts = []
    for sentence, test, words in _KINDS:
        values = draw.sample(words.split(), len(_TOWNS))
        for town, value in zip(_TOWNS, values, strict=True):
            facts.append(Fact(town, sentence.format(town, value), test.format(town), value, values))
    return facts


def _questions(documents: Sequence[str], seed: int) -> list[tuple[str, str]]:
    """Returns the teacher's questions, each with its sentence."""
    torch.manual_seed(seed)
    tokenizer = AutoTokenizer.from_pretrained(TEACHER, padding_side="left")
    model = AutoModelForCausalLM.from_pretrained(TEACHER, dtype=torch.float32)
    sentences = [each for text in documents for each in _EXAMPLE["sentences_of"](text)]
    asked = sentences * NUM_QUESTIONS
    prompts = [_render(tokenizer, _EXAMPLE["chat_for"](each)) for each in asked]
    sampling = {"do_sample": True, "temperature": _EXAMPLE["TEMPERATURE"], "max_new_tokens": 20}
    questions = map(_EXAMPLE["question_in"], _complete(tokenizer, model, prompts, **sampling))
    return [(each, sentence) for each, sentence in zip(questions, asked, strict=True) if each]


def _train(
    tokenizer: Any, rows: Sequence[Row], batch_size: int, facts: Sequence[Fact], seed: int
) -> list[float]:
    """Trains until the accuracy has levelled off, and returns that of each test."""
    torch.manual_seed(seed)
    base = AutoModelForCausalLM.from_pretrained(STUDENT, dtype=torch.float32)
    lora = LoraConfig(r=RANK, lora_alpha=2 * RANK, target_modules="all-linear")
    model = get_peft_model(base, lora)
    trained = [each for each in model.parameters() if each.requires_grad]
    optimizer = torch.optim.AdamW(trained, LEARNING_RATE, weight_decay=0)
    batches = batched(_epochs(rows, random.Random(seed)), batch_size, strict=False)
    tests = [_prompt(tokenizer, fact.test) for fact in facts]
    accuracies: list[float] = []
    while not _has_levelled_off(accuracies):
        for batch in islice(batches, UPDATES_PER_TEST):
            _loss(model, batch).backward()  # type: ignore[no-untyped-call]
            torch.nn.utils.clip_grad_norm_(trained, 1.0)
            optimizer.step()
            optimizer.zero_grad()
        answers = _complete(tokenizer, model, tests, do_sample=False, max_new_tokens=ANSWER_TOKENS)
        accuracies.append(round(mean(map(Fact.is_in, facts, answers, strict=True)), 3))
    return accuracies


def _has_levelled_off(accuracies: Sequence[float]) -> bool:
    if len(accuracies) < TESTS_MIN:
        return False
    has_stalled = max(accuracies[-PATIENCE:]) <= max(accuracies[:-PATIENCE])
    return has_stalled or len(accuracies) == TESTS_MAX


def _epochs(rows: Sequence[Row], draw: random.Random) -> Iterator[Row]:
    while True:
        yield from draw.sample(rows, len(rows))


def _loss(model: Any, batch: Sequence[Row]) -> torch.Tensor:
    length = max(len(read) + len(learnt) for read, learnt in batch)
    tokens = torch.zeros(len(batch), length, dtype=torch.long)
    labels = torch.full_like(tokens, -100)
    for row, (read, learnt) in enumerate(batch):
        end = len(read) + len(learnt)
        tokens[row, :end] = torch.tensor(read + learnt)
        labels[row, len(read) : end] = torch.tensor(learnt)
    loss: torch.Tensor = model(input_ids=tokens, labels=labels).loss
    return loss


def _prompt(tokenizer: Any, question: str) -> str:
    system = {"role": "system", "content": "Be brief."}
    return _render(tokenizer, [system, {"role": "user", "content": question}])


def _render(tokenizer: Any, chat: Sequence[dict[str, str]]) -> str:
    return str(tokenizer.apply_chat_template(chat, tokenize=False, add_generation_prompt=True))


def _complete(tokenizer: Any, model: Any, prompts: Sequence[str], **decoding: object) -> list[str]:
    batch = tokenizer(prompts, return_tensors="pt", padding=True)
    with torch.no_grad():
        tokens = model.generate(**batch, **decoding)
    new_tokens = tokens[:, batch["input_ids"].shape[1] :]
    return list(tokenizer.batch_decode(new_tokens, skip_special_tokens=True))


if __name__ == "__main__":
    main()
