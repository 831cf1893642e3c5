"""Follows the loop of the guide "Improve a result" with a real model, and a friend who follows.

    python -m benchmarks.finetuning.second_morning FOLDER

FOLDER has BANKING77's two files. Of each of its first ten intents, the first 15 training rows are
`train.csv` and the next 15 `dev.csv`. Their 400 test rows are `test.csv`, which only judges. The
data's labels are right, so the mending is to train on the missed rows of `dev.csv` as they are.
"""

import argparse
import json
import os
import subprocess
import tempfile
from contextlib import ExitStack, chdir
from pathlib import Path
from typing import Any

from benchmarks.finetuning import banking
from benchmarks.harness import reporting
from benchmarks.harness.daemons import PagedDaemon
from benchmarks.harness.friends import Home, invites_of, until_waiting
from p2pdiloco_daemon.system.processes.command import cli_command

OUTPUT = reporting.RESULTS / "second_morning"
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
NUM_INTENTS = 10
ROWS_PER_INTENT = 15
EPOCHS = 2
TRAINING_S = 3600.0
TOGETHER = ("--wait-for=2", "--threads=1")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    data = parser.parse_args().folder.absolute()
    os.environ.setdefault("HF_HOME", str(Path.home() / ".cache" / "huggingface"))
    with tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-") as work, ExitStack() as stack:
        owner = Home(Path(work, "owner"), stack)
        anna = Home(Path(work, "anna"), stack)
        stack.enter_context(chdir(owner.folder))
        _write_files(data)
        result = _loop(owner, anna)
    rows = [(each["name"], _percent(each["accuracy"])) for each in result["both"]["models"]]
    (comparison,) = result["both"]["comparisons"]
    report = (
        f"{reporting.table(['Run', 'Accuracy on 400 test rows'], rows)}\n\n"
        f"The first run missed {result['num_missed']} rows of `dev.csv`. The difference of "
        f"{comparison['model']} from {comparison['other']} is "
        f"{_percent(comparison['accuracy_gain'])}."
    )
    reporting.write(OUTPUT, result, report, {"model": MODEL, "epochs": EPOCHS})


def _write_files(data: Path) -> None:
    everything = banking.read_questions(data / banking.TRAIN_FILE, NUM_INTENTS)
    test = banking.read_questions(data / banking.TEST_FILE, NUM_INTENTS)
    train: list[banking.Question] = []
    dev: list[banking.Question] = []
    for intent in banking.categories_of(test):
        own = [each for each in everything if each.category == intent]
        train += own[:ROWS_PER_INTENT]
        dev += own[ROWS_PER_INTENT : 2 * ROWS_PER_INTENT]
    for name, rows in {"train": train, "dev": dev, "test": test}.items():
        banking.write_questions(Path(f"{name}.csv"), rows)


def _loop(owner: Home, anna: Home) -> dict[str, Any]:
    here = Path.cwd()
    what = [f"--model={MODEL}", f"--data={here / 'train.csv'}", f"--epochs={EPOCHS}"]
    first = owner.train(str(here / "first.toml"), *what, "--invite=anna", *TOGETHER)
    follower = anna.join(invites_of(first)["anna"], "--follow", "--threads=1")
    _finish(first)
    dev = _json_of(owner, "eval", "first", "--data=dev.csv", "--wrong=wrong.csv", "--no-base")
    more = ["--from=first", "--data", str(here / "train.csv"), str(here / "wrong.csv")]
    _finish(owner.train(str(here / "second.toml"), *more, *TOGETHER))
    until_waiting(follower, ["second"])
    both = _json_of(owner, "eval", "first", "second", "--data=test.csv", "--no-base")
    _output_of(owner, "remove", "first")
    left = [each["name"] for each in _json_of(owner, "runs")]
    assert left == ["second"], left
    for model in both["models"]:
        del model["confusions"]
    return {"num_missed": dev["num_wrong_rows"], "both": both}


def _finish(train: PagedDaemon) -> None:
    code = train.process.wait(TRAINING_S)
    print(train.words(), flush=True)
    assert code == 0


def _json_of(home: Home, *words: str) -> Any:
    return json.loads(_output_of(home, *words, "--json"))


def _output_of(home: Home, *words: str) -> str:
    place = str(home.folder / "home")
    environment = os.environ | {"HOME": place, "XDG_DATA_HOME": ""}
    return subprocess.check_output(
        cli_command(*words), env=environment, stdin=subprocess.DEVNULL, text=True
    )


def _percent(estimate: dict[str, float]) -> str:
    return "{value:.1%} ({low:.1%} to {high:.1%})".format_map(estimate)


if __name__ == "__main__":
    main()
