"""The workloads of `benchmarks.finetuning.step_cost`, each as a run with today's defaults."""

import json
import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from benchmarks.finetuning import banking, preferences
from benchmarks.finetuning.trl_setting import GROUPED, PADDED, Candidates
from p2pdiloco.recipes import with_defaults
from p2pdiloco.recipes.drafts import for_task
from p2pdiloco.spec import AdapterSpec, DataSpec, RunSpec
from p2pdiloco_daemon.cli.demo import CHAT_MODEL
from p2pdiloco_daemon.owner.drafting.drafts import pretrained_draft
from p2pdiloco_daemon.owner.preflight.build import build_run
from p2pdiloco_daemon.owner.preflight.inputs import Inputs

LARGE_MODEL = "HuggingFaceTB/SmolLM2-1.7B-Instruct"
GSM8K_FILE = "gsm8k-train.jsonl"
NUM_ROWS, NUM_CATEGORIES = 400, 30


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """A model and its data, and how much of it the arms are timed on."""

    write_data: Callable[[Path, Path], object]
    """Reads the folder of the data sets, and writes a file of rows."""
    task: str = "chat"
    model: str = CHAT_MODEL
    batch_sizes: Sequence[int] = (4,)
    """Those at which our learner is timed."""
    candidates: Candidates
    turn_examples: int
    """A multiple of every batch size, ours and TRL's."""
    num_turns: int
    is_large: bool = False
    """Whether the model is too large for several arms to be in memory at once."""

    def build(self, folder: Path, run: Path) -> RunSpec:
        """Writes the run's files into the directory `run`, and returns its spec."""
        self.write_data(folder, run / "rows.jsonl")
        data = DataSpec(source="files", paths=("rows.jsonl",))
        draft = for_task(pretrained_draft("cost", self.model, data, AdapterSpec(), None), self.task)
        return build_run(Inputs(with_defaults(draft), run), run, is_kept=False).spec


def _write_intents(folder: Path, path: Path, *, lists_categories: bool) -> None:
    questions = banking.read_questions(folder / banking.TRAIN_FILE, NUM_CATEGORIES)
    instruction = "Name the category: " + ", ".join(banking.categories_of(questions))
    system = {"system": instruction} if lists_categories else {}
    sample = random.Random(0).sample(questions, NUM_ROWS)
    _write_chats(path, (system | {"user": text, "assistant": label} for text, label in sample))


def _write_sums(folder: Path, path: Path) -> None:
    rows = map(json.loads, (folder / GSM8K_FILE).read_text().splitlines()[:NUM_ROWS])
    _write_chats(path, ({"user": row["question"], "assistant": row["answer"]} for row in rows))


def _write_pairs(folder: Path, path: Path) -> None:
    preferences.write_pairs(folder / banking.TRAIN_FILE, preferences.TRAIN_STRIDE, path)


def _write_chats(path: Path, chats: Iterable[dict[str, str]]) -> None:
    with path.open("w") as file:
        for chat in chats:
            messages = [{"role": role, "content": text} for role, text in chat.items()]
            print(json.dumps({"messages": messages}), file=file)


_SUMS = Case(write_data=_write_sums, candidates=Candidates((2, 4, 1)), turn_examples=4, num_turns=3)

CASES = {
    "short": Case(
        write_data=partial(_write_intents, lists_categories=False),
        batch_sizes=(1, 4, 16),
        candidates=Candidates((8, 16, 4)),
        turn_examples=16,
        num_turns=2,
    ),
    "system": replace(
        _SUMS, write_data=partial(_write_intents, lists_categories=True), num_turns=2
    ),
    "gsm8k": _SUMS,
    "dpo": Case(
        write_data=_write_pairs,
        task="dpo",
        candidates=Candidates((4, 8, 2), paddings=(GROUPED, PADDED)),  # it has no padding-free mode
        turn_examples=8,
        num_turns=2,
    ),
    "gsm8k-1.7b": replace(_SUMS, model=LARGE_MODEL, num_turns=1, is_large=True),
}
