"""Packs a task as the owner's machine does, without a model."""

import json
import textwrap
from collections.abc import Sequence
from pathlib import Path

from p2pdiloco.spec import RlSpec, RunSpec, SyncSpec
from p2pdiloco.spec.files import RunFiles, sha256_of
from p2pdiloco.tasks.rl.environments import Completion, Dialogue, Ended, Failed, Finished
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.owner.preflight.workloads.rl_code import write_task
from p2pdiloco_daemon.training.rl.user_code.code_process import Code
from p2pdiloco_daemon.training.rl.user_code.task import OwnTask, limited

EXAMPLES = Path(__file__).parents[2] / "examples"
ROWS = ({"prompt": "1+1=", "answer": "2"},)


def write_sources(folder: Path, source: str, rows: Sequence[object] = ROWS) -> None:
    (folder / "rewards.py").write_text(textwrap.dedent(source).lstrip())
    (folder / "prompts.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))


def pack_task(
    folder: Path,
    source: str,
    rows: Sequence[object] = ROWS,
    warnings: list[str] | None = None,
    **keys: float,
) -> tuple[RlSpec, Code]:
    write_sources(folder, source, rows)
    rl = RlSpec(code="rewards.py", prompts="prompts.jsonl" if rows else None, **keys)
    draft = RunSpec(name="own", sync=SyncSpec(num_fragments=1), rl=rl)
    files = RunFiles.in_directory(folder / "node")
    inputs = Inputs(draft, folder)
    inputs.warnings = [] if warnings is None else warnings
    write_task(inputs, files)
    return rl, limited(rl, files, sha256_of(files.code))


def says(text: str) -> Completion:
    return Completion(text, {"role": "assistant", "content": text}, (*text.encode(), 0))


def score(task: OwnTask, *dialogues: Dialogue) -> list[Ended | Failed]:
    return task.score([Finished(each, (50, 0)) for each in dialogues])


def play(task: OwnTask, *answers: str, seed: int = 0) -> object:
    """Returns the outcome of the last answer. If that ends the trajectory, it is scored alone."""
    dialogue = task.begin(seed)
    outcome = [dialogue.step(says(answer)) for answer in answers][-1]
    return score(task, dialogue)[0] if isinstance(outcome, Ended) else outcome


def play_group(task: OwnTask, *answers: str, seed: int = 0) -> list[Ended | Failed]:
    """Scores a group of trajectories that have one answer each."""
    dialogues = [task.begin(seed) for _ in answers]
    for dialogue, answer in zip(dialogues, answers, strict=True):
        dialogue.step(says(answer))
    return score(task, *dialogues)
