"""Does the warning of forgetting fire for the right runs, and what helps against it?

    python -m benchmarks.finetuning.forgetting DATA [ARM ...]

DATA is the folder with GSM8K and BANKING77 that `real_clock` reads. SmolLM2-135M-Instruct
learns that benchmark's jobs: `intents` answers with a label, and `answers` with a worked solution.
Three further arms each change one thing in `intents`.

One learner trains in bf16, without a swarm. The draft, the trainer, the decay, the losses and the
warning come from the product's code. The model then answers the general questions, and an answer
counts as a label if it is a single word. Each run takes about two minutes of one core.
"""

import argparse
import math
from collections.abc import Iterator, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from transformers import PreTrainedModel

from benchmarks.finetuning.forgetting_run import PRECISION, Arm, prepare, train
from benchmarks.finetuning.real_clock_job import read_job
from benchmarks.harness.reporting import RESULTS, read_json, table, write
from p2pdiloco.data.chat.general_chats import general_chats
from p2pdiloco.learn.paired_losses import FORGOTTEN_NATS, forgetting_of
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.tasks.base import Prompt, Task
from p2pdiloco_daemon.storage.genesis_states import genesis_anchors
from p2pdiloco_daemon.system.libraries import quiet_libraries

SEEDS = (1, 2, 3)
"""The statistic and its threshold were chosen on seed 0, so that one is not used."""
ARMS = {
    "intents": (Arm("intents"), SEEDS),
    "answers": (Arm("answers"), SEEDS),
    "intents, 1 epoch": (Arm("intents", epochs=1), SEEDS[:1]),
    "intents, a quarter of the rate": (Arm("intents", rate_factor=0.25), SEEDS[:1]),
    "intents, 10 % general chats": (Arm("intents", mixed_share=0.1), SEEDS[:1]),
}
WRITTEN_TOKENS = 12
"""This is enough to tell a label from a sentence."""
RESULT = RESULTS / "forgetting"


def measure(arm: Arm, seed: int, data: Path) -> dict[str, Any]:
    with TemporaryDirectory() as folder:
        task = prepare(arm, read_job(arm.job, data, is_tiny=False), seed, Path(folder))
        model = task.model(PRECISION)
        set_weights(model, task.spec, genesis_anchors(Path(folder, "peer"), task.spec))
        before = task.general_losses(model)
        train(task, model)
        forgetting = forgetting_of(before, task.general_losses(model))
        score = task.score(model, thorough=True)
        answers = general_answers(task, model)
    assert forgetting and score
    return {
        "before": round(forgetting.before, 2),
        "after": round(forgetting.after, 2),
        "warns": forgetting.is_clear,
        "held_out_loss": round(score.nats_per_token, 3),
        "exact_match": None if math.isnan(score.accuracy) else round(score.accuracy, 3),
        "answers": answers,
    }


def general_answers(task: Task, model: PreTrainedModel) -> list[str]:
    """Returns how the model begins to answer each general question."""
    prompts = [
        Prompt(tuple(chat.prompt_tokens(task.asking_tokenizer)), chat.question, WRITTEN_TOKENS)
        for chat in general_chats()
    ]
    return [text for text, _ in task.answers(model, prompts, math.inf)]


def is_label(answer: str) -> bool:
    """Chinese and Japanese have no blanks, so only a word in ASCII counts."""
    return answer.isascii() and answer.replace("_", "").isalnum()


def rows(runs: Mapping[str, Mapping[str, Any]]) -> Iterator[tuple[object, ...]]:
    for name in filter(runs.__contains__, ARMS):
        for seed, run in runs[name].items():
            yield (
                name,
                seed,
                f"{run['before']:.2f}, {run['after']:.2f}",
                "yes" if run["warns"] else "no",
                f"{sum(map(is_label, run['answers']))} of {len(run['answers'])}",
                f"{run['held_out_loss']:.3f}",
                "" if run["exact_match"] is None else f"{run['exact_match']:.1%}",
            )


def main() -> None:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("data", type=Path, metavar="DATA")
    parser.add_argument("arms", nargs="*", metavar="ARM", help=f"any of: {'; '.join(ARMS)}")
    options = parser.parse_args()
    quiet_libraries()
    torch.set_num_threads(1)
    columns = (
        "run",
        "seed",
        "general loss before, after",
        "warning",
        "general answers that are labels",
        "held-out loss",
        "exact match",
    )
    for name in options.arms or ARMS:
        arm, seeds = ARMS[name]
        of_arm = {str(seed): measure(arm, seed, options.data) for seed in seeds}
        runs = read_json(RESULT) | {name: of_arm}
        settings = {"arm": arm, "precision": PRECISION, "threshold_nats": FORGOTTEN_NATS}
        write(RESULT, runs, table(columns, rows(runs)), settings, part=name)


if __name__ == "__main__":
    main()
