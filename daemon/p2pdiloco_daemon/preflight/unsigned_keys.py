"""Stores `data.eval_paths` in the bootstrap peer's directory, so that a later change is noticed.

That key is left out of the signed spec, so that members of earlier releases can still join.
"""

from pathlib import Path

from pydantic import TypeAdapter, ValidationError

from p2pdiloco.errors import UserError
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.storage.files import write_whole

_FILE = "genesis/eval-paths.json"
_PATHS = TypeAdapter(tuple[str, ...])


def keep_unsigned_keys(draft: RunSpec, directory: Path) -> None:
    """Stores the unsigned keys of a draft that has been built in `directory`."""
    write_whole(directory / _FILE, _PATHS.dump_json(draft.data.eval_paths), ())


def with_unsigned_keys(run: RunSpec, directory: Path) -> RunSpec:
    """Returns the run with the unsigned keys of its draft. Earlier releases stored none."""
    path = directory / _FILE
    try:
        paths = _PATHS.validate_json(path.read_bytes()) if path.exists() else ()
    except ValidationError as error:
        raise UserError(f"{path} is damaged; remove it, and the key data.eval_paths") from error
    data = run.data.model_copy(update={"eval_paths": paths})
    return run.model_copy(update={"data": data})
