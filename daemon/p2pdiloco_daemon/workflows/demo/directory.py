"""Protects a user's files from a demo that writes into their directory."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from p2pdiloco_daemon.storage.ownership import claim_directory, is_ours, require_absent

SAMPLE_IMAGE = "held-out.png"
"""The name of the example image that a vision demo leaves in its checkpoint."""

_OPTIONAL_FILES = (
    *("chat_template.jinja", "generation_config.json", "tokenizer.json", "tokenizer_config.json"),
    *("preprocessor_config.json", SAMPLE_IMAGE),
)
"""Files that only some checkpoints have. Leftovers would change the meaning of a new one."""


def claim_demo_directory(directory: Path, num_nodes_max: int) -> None:
    """Marks the directory as a demo's, unless a demo has already run in it.

    Raises UserError if a file of the user has the name of a log or of the checkpoint.
    """
    bootstrap = directory / "bootstrap"
    log = directory / "bootstrap.log"
    if is_ours(bootstrap) and log.exists():
        return
    logs = [f"node-{index + 1}.log" for index in range(num_nodes_max)]
    require_absent(directory, ["checkpoint", log.name, *logs])
    claim_directory(bootstrap)
    log.touch()


@contextmanager
def replacing_checkpoint(checkpoint: Path) -> Iterator[Path]:
    """Yields an empty folder, whose files then move into `checkpoint`. Unrelated files are kept."""
    checkpoint.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(prefix="unfinished-", dir=checkpoint) as scratch:
        yield Path(scratch)
        for name in _OPTIONAL_FILES:
            (checkpoint / name).unlink(missing_ok=True)
        for path in Path(scratch).iterdir():
            path.replace(checkpoint / path.name)
