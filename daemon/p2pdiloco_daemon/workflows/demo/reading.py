"""The task of `demo --task rl`: questions whose answers can only be read from the prompt.

All ten colors are equally likely, so a policy that ignores the prompt earns at most 0.1.
"""

import json
import random
import shutil
from collections.abc import Iterator
from pathlib import Path

from pydantic import JsonValue

from p2pdiloco.recipes import fine_tuning, for_rl
from p2pdiloco.spec import AdapterSpec, DataSpec, InnerSpec, RunSpec
from p2pdiloco.spec.files import sha256_of
from p2pdiloco_daemon.workflows.demo import reading_rewards
from p2pdiloco_daemon.workflows.demo.reading_rewards import COLORS

CODE_FILE = "rewards.py"
PROMPTS_FILE = "prompts.jsonl"
SEQUENCE_LENGTH = 256
NUM_PROMPTS = 8000
NUM_FACTS = 4
INSTRUCTION = "Answer briefly."
SAMPLE_QUESTION = "The kite is green. The sofa is red. What color is the kite?"

_THINGS = ("hat", "car", "cup", "door", "bag", "ball", "book", "pen", "box", "coat", "bike", "bed")


def reading_draft(checkpoint: str) -> RunSpec:
    """Returns the draft spec. Answers and steps are small, so a CPU takes several steps a
    minute."""
    draft = fine_tuning("demo", checkpoint, DataSpec(), AdapterSpec(), SEQUENCE_LENGTH)
    draft = for_rl(draft, code=CODE_FILE, prompts=PROMPTS_FILE, num_groups=6, answer_tokens_max=8)
    return draft.model_copy(update={"inner": InnerSpec(warmup_steps=10)})  # it has few steps


def is_reading(run: RunSpec) -> bool:
    """Whether the run uses this task's code."""
    return run.code_digest == sha256_of(Path(reading_rewards.__file__))


def write_reading_task(folder: Path) -> None:
    """Writes the task's code and prompts into the folder."""
    shutil.copyfile(reading_rewards.__file__, folder / CODE_FILE)
    with (folder / PROMPTS_FILE).open("w") as file:
        file.writelines(f"{json.dumps(row)}\n" for row in questions(NUM_PROMPTS))


def questions(count: int) -> Iterator[dict[str, JsonValue]]:
    rng = random.Random(0)
    for _ in range(count):
        things = rng.sample(_THINGS, NUM_FACTS)
        colors = rng.sample(COLORS, NUM_FACTS)
        facts = list(zip(things, colors, strict=True))
        asked, answer = rng.choice(facts)
        text = " ".join(f"The {thing} is {color}." for thing, color in facts)
        prompt: JsonValue = [
            {"role": "system", "content": INSTRUCTION},
            {"role": "user", "content": f"{text} What color is the {asked}?"},
        ]
        yield {"prompt": prompt, "color": answer}
