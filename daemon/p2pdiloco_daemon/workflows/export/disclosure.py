"""Says what an export reveals of its run, so that the owner knows before it is uploaded."""

from pathlib import Path

from p2pdiloco.data.cells import abridged
from p2pdiloco.data.chat.prompt_defaults import defaults_in
from p2pdiloco.display import escaped
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks import open_task

SYSTEM_CHARACTERS_MAX = 200
"""The longest start of the system message that is shown, which is enough to recognize it."""


def what_an_export_reveals(spec: RunSpec, directory: Path) -> str:
    """Lists what a reader of the export can learn of the run in a peer's directory."""
    task = open_task(spec, RunFiles.in_directory(directory))
    parts = ["the weights, from which rows of the data can be drawn out"]
    system = defaults_in(task.asking_tokenizer).system
    if system:
        parts.append(f'the system message "{escaped(abridged(system, SYSTEM_CHARACTERS_MAX))}"')
    columns = spec.data.prompt_column
    if isinstance(columns, tuple) and len(columns) > 1:
        parts.append(f"the names of the columns {escaped(', '.join(columns))}")
    if spec.traits.classifies_images:
        parts.append("the names of the classes")
    return "; ".join([*parts, "and the run's settings and scores"])
