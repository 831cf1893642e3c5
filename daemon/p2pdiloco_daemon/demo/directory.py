"""Guards a person's files against a demo that writes into their directory."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from p2pdiloco_daemon.storage.ownership import claim_directory, is_ours, require_absent

SAMPLE_IMAGE = "held-out.png"
"""In the checkpoint of a vision demo."""

_OPTIONAL_FILES = (
    *("chat_template.jinja", "generation_config.json", "tokenizer.json", "tokenizer_config.json"),
    *("preprocessor_config.json", SAMPLE_IMAGE),
)
"""Files of an earlier demo's checkpoint that would change the meaning of one without them."""


def claim_demo_directory(directory: Path, num_nodes_max: int) -> None:
    """Raises UserError if no demo has run here, yet a file has a log's or the checkpoint's name."""
    bootstrap, log = directory / "bootstrap", directory / "bootstrap.log"
    if is_ours(bootstrap) and log.exists():
        return
    logs = [f"node-{index + 1}.log" for index in range(num_nodes_max)]
    require_absent(directory, ["checkpoint", log.name, *logs])
    claim_directory(bootstrap)
    log.touch()


@contextmanager
def replacing_checkpoint(checkpoint: Path) -> Iterator[Path]:
    """Yields an empty folder whose files then replace those of `checkpoint`. Others are kept."""
    checkpoint.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(prefix="unfinished-", dir=checkpoint) as scratch:
        yield Path(scratch)
        for name in _OPTIONAL_FILES:
            (checkpoint / name).unlink(missing_ok=True)
        for path in Path(scratch).iterdir():
            path.replace(checkpoint / path.name)
