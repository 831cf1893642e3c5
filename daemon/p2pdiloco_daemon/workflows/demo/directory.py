"""Names the files of a demo's directory, and protects those of the user in it."""

from pathlib import Path

from p2pdiloco_daemon.storage.ownership import claim_directory, is_ours, require_absent

SPEC_FILE = "run.toml"
OWNER = "bootstrap"
"""The name of the owner's directory and log."""
EXPORT = "run-model"
"""The folder to which `train` exports. Its files then move to the checkpoint."""

_OPTIONAL_FILES = (
    *("chat_template.jinja", "generation_config.json", "tokenizer.json", "tokenizer_config.json"),
    "preprocessor_config.json",
)
"""Files that only some checkpoints have. Leftovers would change the meaning of a new one."""


def claim_demo_directory(directory: Path, num_nodes_max: int) -> None:
    """Marks the directory as a demo's, unless a demo has already run in it.

    Raises UserError if a file of the user has the name of a log or of the checkpoint.
    """
    log = directory / f"{OWNER}.log"
    if is_ours(directory / OWNER) and log.exists():
        return
    logs = [f"node-{index + 1}.log" for index in range(num_nodes_max)]
    require_absent(directory, ["checkpoint", log.name, *logs])
    claim_directory(directory / OWNER)
    log.touch()


def move_checkpoint(export: Path, checkpoint: Path) -> None:
    """Replaces the checkpoint's files by those of an export. Unrelated files are kept."""
    checkpoint.mkdir(parents=True, exist_ok=True)
    for name in _OPTIONAL_FILES:
        (checkpoint / name).unlink(missing_ok=True)
    for path in list(export.iterdir()):
        path.replace(checkpoint / path.name)
    export.rmdir()
