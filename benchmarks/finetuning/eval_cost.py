"""Compares `p2pdiloco eval` with greedy `generate` of transformers, on two runs of SmolLM2-135M.

    python -m benchmarks.finetuning.eval_cost FOLDER [--work DIR]

FOLDER has BANKING77's two files. Two real runs of `train`, with the seeds 1 and 2, learn the first
20 training rows of each of the first ten intents for two epochs. Those intents have 400 test rows.

    eval        the command on both runs, with its defaults, which also scores the base
    generate    a script that answers the rows with both exports, in batches of 32 sorted by length

The CPU time is that of each whole process, with one thread. Runs that are in --work are kept.
"""

import argparse
import json
import os
import resource
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from itertools import batched
from pathlib import Path

from benchmarks.harness import reporting

SEEDS = (1, 2)
NUM_INTENTS = 10
ROWS_PER_INTENT = 20
EPOCHS = 2
BATCH_SIZE = 32
ANSWER_TOKENS = 24
"""Twice the longest label, as `eval` allows."""
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
RUNS = tuple(f"seed-{seed}" for seed in SEEDS)
P2PDILOCO = (sys.executable, "-m", "p2pdiloco_daemon.cli.main")


def main() -> None:
    options = _parse()
    if options.answer:
        print(json.dumps(_generate(json.loads(options.answer.read_bytes()))))
        return
    with tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-") as scratch:
        work = options.work or Path(scratch)
        test = _prepare(options.folder, work)
        (work / "wrong.jsonl").unlink(missing_ok=True)
        words = ["eval", *RUNS, "--data", "test.csv", "--wrong", "wrong.jsonl", "--json"]
        report, eval_s = _timed([*P2PDILOCO, *words], work)
        script = ["-m", "benchmarks.finetuning.eval_cost", ".", "--answer", "questions.json"]
        generated, generate_s = _timed([sys.executable, *script], work)
        missed = list(map(json.loads, (work / "wrong.jsonl").read_text().splitlines()))
    scored = {each["name"]: each["num_right"] for each in json.loads(report)["models"]}
    runs = {
        name: {"eval_right": scored[name], **_agreement(name, test, answers, missed)}
        for name, answers in json.loads(generated).items()
    }
    ratio = eval_s / generate_s
    result = {"runs": runs, "eval_s": eval_s, "generate_s": generate_s, **reporting.machine()}
    columns = ("run", "right in eval", "right in generate", "other verdicts", "other answers")
    rows = [(name, *found.values()) for name, found in runs.items()]
    text = (
        f"{reporting.table(columns, rows)}\n\nOn {len(test)} rows, `eval` takes {eval_s:.0f} s of "
        f"CPU time, and `generate` {generate_s:.0f} s. The ratio is {ratio:.2f}."
    )
    settings = {"model": MODEL, "seeds": SEEDS, "epochs": EPOCHS, "batch_size": BATCH_SIZE}
    reporting.write(options.out, result, text, settings)


def _prepare(folder: Path, work: Path) -> Sequence[tuple[str, str]]:
    """Writes the files and trains the runs. Returns each test row's question and label."""
    from benchmarks.finetuning import banking  # The baseline's process should import none of these.
    from benchmarks.harness.daemons import free_port

    everything = banking.read_questions(folder / banking.TRAIN_FILE, NUM_INTENTS)
    test = banking.read_questions(folder / banking.TEST_FILE, NUM_INTENTS)
    train = []
    for intent in banking.categories_of(test):
        train += [each for each in everything if each.category == intent][:ROWS_PER_INTENT]
    work.mkdir(exist_ok=True)
    banking.write_questions(work / "train.csv", train)
    banking.write_questions(work / "test.csv", test)
    (work / "questions.json").write_text(json.dumps([each.text for each in test]))
    for name, seed in zip(RUNS, SEEDS, strict=True):
        if not (work / f"{name}-model").exists():
            words = ["train", f"{name}.toml", "--model", MODEL, "--data", "train.csv"]
            words += ["--epochs", str(EPOCHS), "--seed", str(seed), "--threads", "1"]
            words += ["--listen", "127.0.0.1", "--no-upnp", "--port", str(free_port())]
            _timed([*P2PDILOCO, *words], work)
    return test


def _timed(command: Sequence[str], work: Path) -> tuple[str, float]:
    """Runs a command with `work` as its home, and returns its output and its CPU time."""
    environment = {"HF_HOME": str(Path.home() / ".cache" / "huggingface"), **os.environ}
    environment |= {"HOME": str(work.absolute()), "XDG_DATA_HOME": "", "OMP_NUM_THREADS": "1"}
    paths = filter(None, [str(reporting.REPOSITORY), os.environ.get("PYTHONPATH")])
    environment["PYTHONPATH"] = os.pathsep.join(paths)
    before_s = _children_s()
    output = subprocess.check_output(
        command, cwd=work, env=environment, text=True, stdin=subprocess.DEVNULL
    )
    return output, round(_children_s() - before_s, 1)


def _children_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _generate(questions: Sequence[str]) -> dict[str, list[str]]:
    """Returns each export's answers, as a user's script would get them."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    answers = {}
    for name in RUNS:
        tokenizer = AutoTokenizer.from_pretrained(f"{name}-model", padding_side="left")
        model = AutoModelForCausalLM.from_pretrained(f"{name}-model")
        found: dict[str, str] = {}
        by_length = sorted(questions, key=lambda text: len(tokenizer.encode(text)))
        for batch in batched(by_length, BATCH_SIZE, strict=False):
            chats = [[{"role": "user", "content": text}] for text in batch]
            inputs = tokenizer.apply_chat_template(
                chats, add_generation_prompt=True, padding=True, return_tensors="pt"
            )
            tokens = model.generate(**inputs, do_sample=False, max_new_tokens=ANSWER_TOKENS)
            new = tokens[:, inputs["input_ids"].shape[1] :]
            found |= zip(batch, tokenizer.batch_decode(new, skip_special_tokens=True), strict=True)
        answers[name] = [found[text].strip() for text in questions]
    return answers


def _agreement(
    name: str,
    test: Sequence[tuple[str, str]],
    generated: Sequence[str],
    missed: Sequence[dict[str, str]],
) -> dict[str, int]:
    """Counts the rows that `generate` gets right, and those on which `eval` differs from it."""
    told = {row["text"]: row[f"model_answer {name}"] for row in missed}
    rows = [
        (label, told.get(text, label), answer)
        for (text, label), answer in zip(test, generated, strict=True)
    ]
    return {
        "generate_right": sum(theirs == label for label, _, theirs in rows),
        "other_verdicts": sum((ours == label) != (theirs == label) for label, ours, theirs in rows),
        "other_answers": sum(ours != theirs for _, ours, theirs in rows),
    }


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--work", type=Path, help="keep the runs in this folder")
    parser.add_argument("--answer", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--out", type=Path, default=reporting.RESULTS / "eval_cost")
    return parser.parse_args()


if __name__ == "__main__":
    main()
