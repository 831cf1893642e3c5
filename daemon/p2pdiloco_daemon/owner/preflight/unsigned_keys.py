"""Stores the paths that signing leaves out of a spec, so that a later change is noticed.

They stay in the bootstrap peer's directory. `RunSpec.with_genesis` says why they are left out.
"""

from pathlib import Path

from pydantic import TypeAdapter, ValidationError

from p2pdiloco.errors import UserError
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.storage.files import write_whole

_FILES = {"eval_paths": "genesis/eval-paths.json", "paths": "genesis/paths.json"}
"""The file of each key of [data]."""
_PATHS = TypeAdapter(tuple[str, ...])


def keep_unsigned_keys(draft: RunSpec, directory: Path) -> None:
    """Stores the unsigned keys of a draft that has been built in `directory`."""
    for key, name in _FILES.items():
        write_whole(directory / name, _PATHS.dump_json(getattr(draft.data, key)), ())


def with_unsigned_keys(run: RunSpec, directory: Path) -> RunSpec:
    """Returns the run with the unsigned keys of its draft."""
    stored = {}
    for key, name in _FILES.items():
        path = directory / name
        try:
            if path.exists():
                stored[key] = _PATHS.validate_json(path.read_bytes())
        except ValidationError as error:
            raise UserError(
                f"{path} is damaged; write the value of data.{key} into it, as a JSON list"
            ) from error
    return run.model_copy(update={"data": run.data.model_copy(update=stored)})
