"""The task of `demo --task rl`: questions that only the prompt answers."""

import json
import random
import shutil
from collections.abc import Iterator
from pathlib import Path

from pydantic import JsonValue

from p2pdiloco.recipes import fine_tuning, for_rl
from p2pdiloco.spec import AdapterSpec, DataSpec, InnerSpec, RunSpec
from p2pdiloco.spec.files import sha256_of
from p2pdiloco_daemon.demo import reading_rewards
from p2pdiloco_daemon.demo.reading_rewards import COLORS

CODE_FILE, PROMPTS_FILE = "rewards.py", "prompts.jsonl"
SEQUENCE_LENGTH = 256
NUM_PROMPTS = 8000
NUM_FACTS = 4
BLIND_REWARD = 1 / len(COLORS)
"""That of the best policy that ignores the prompt, since all colors are equally likely."""

INSTRUCTION = "Answer briefly."
SAMPLE_QUESTION = "The kite is green. The sofa is red. What color is the kite?"

_THINGS = ("hat", "car", "cup", "door", "bag", "ball", "book", "pen", "box", "coat", "bike", "bed")


def reading_draft(checkpoint: str) -> RunSpec:
    """Answers are a few words, and steps are small, so that a CPU takes several a minute."""
    draft = fine_tuning("demo", checkpoint, DataSpec(), AdapterSpec(), SEQUENCE_LENGTH)
    draft = for_rl(draft, code=CODE_FILE, prompts=PROMPTS_FILE, num_groups=6, answer_tokens_max=8)
    return draft.model_copy(update={"inner": InnerSpec(warmup_steps=10)})  # it has few steps


def is_reading(run: RunSpec) -> bool:
    return run.code_digest == sha256_of(Path(reading_rewards.__file__))


def write_reading_task(folder: Path) -> None:
    shutil.copyfile(reading_rewards.__file__, folder / CODE_FILE)
    with (folder / PROMPTS_FILE).open("w") as file:
        file.writelines(f"{json.dumps(row)}\n" for row in questions(NUM_PROMPTS))


def questions(count: int) -> Iterator[dict[str, JsonValue]]:
    rng = random.Random(0)
    for _ in range(count):
        facts = list(
            zip(rng.sample(_THINGS, NUM_FACTS), rng.sample(COLORS, NUM_FACTS), strict=True)
        )
        asked, answer = rng.choice(facts)
        text = " ".join(f"The {thing} is {color}." for thing, color in facts)
        prompt: JsonValue = [
            {"role": "system", "content": INSTRUCTION},
            {"role": "user", "content": f"{text} What color is the {asked}?"},
        ]
        yield {"prompt": prompt, "color": answer}
