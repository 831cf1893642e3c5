"""How a draft becomes a run: it is built and tried (`preflight`), then signed by its owner.

The first weights are made once, by the owner: torch's random numbers differ between instruction
sets, so they are data that everybody fetches, not a seed.
"""

import signal
import subprocess
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from pydantic import BaseModel
from rich.console import Console

from p2pdiloco.errors import PeerError, UserError
from p2pdiloco.run_files import RunFiles, listed
from p2pdiloco.signed_spec import SignedSpec, bytes_to_sign, canonical_bytes
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec_file import differences
from p2pdiloco_bootstrap.identity import Identity, verify_with_key
from p2pdiloco_daemon.children.bound import bound_command
from p2pdiloco_daemon.preflight.report import Checked, Report
from p2pdiloco_daemon.signals import interruptible
from p2pdiloco_daemon.storage.files import write_whole

SIGNED_SPEC_FILE = "run.spec"

REFUSED = 2
"""The exit status of a trial that has found the draft at fault."""

OUT_OF_MEMORY = (
    "there is not enough memory for this model; describe a smaller one, close other programs, or "
    "start the run on a larger machine"
)


class Order(BaseModel):
    """What a trial is asked to do."""

    draft: RunSpec
    directory: Path
    """Where the run is built; it must be ours."""
    base: Path = Path()
    """What the draft's paths are relative to."""
    is_kept: bool = True
    """Whether the run will be served from the directory, and not only checked."""


def prepare_run(
    draft: RunSpec,
    owner: Identity,
    directory: Path,
    base: Path = Path(),
    on_checked: Callable[[Report], None] = lambda _: None,
) -> SignedSpec:
    """The run of this draft in `directory`: the one that is there, or a new one."""
    existing = read_signed_spec(directory)
    if existing is not None:
        _require_same_run(existing, draft, owner, directory)
        return existing
    checked = check_draft(Order(draft=draft, directory=directory, base=base))
    on_checked(checked.report)
    spec_bytes = canonical_bytes(draft.with_genesis(checked.genesis))
    signed = SignedSpec(spec_bytes, owner.public_key, owner.sign(bytes_to_sign(spec_bytes)))
    write_whole(directory / SIGNED_SPEC_FILE, signed.pack(), ())
    return signed


def check_draft(order: Order) -> Checked:
    """Builds and tries the run in a child process; UserError if it cannot be trained."""
    try:
        with interruptible():
            child = subprocess.run(
                bound_command("p2pdiloco_daemon.preflight.trial"),
                input=order.model_dump_json(exclude_unset=True).encode(),
                stdout=subprocess.PIPE,
                check=False,
                start_new_session=True,  # Ctrl-C reaches only this process, which kills the child
            )
    finally:
        with suppress(OSError):  # the terminal is gone
            Console(stderr=True).show_cursor()  # a progress bar that was killed leaves it hidden
    if child.returncode == REFUSED and child.stdout:
        raise UserError(child.stdout.decode(errors="replace"))
    if child.returncode == -signal.SIGKILL:
        raise UserError(f"the trial of the run was killed; probably {OUT_OF_MEMORY}")
    if child.returncode != 0:
        raise UserError(f"the trial of the run ended with status {child.returncode}; see above")
    return Checked.model_validate_json(child.stdout)


def served_files(spec: RunSpec, directory: Path) -> dict[str, Path]:
    """The run's files in the first peer's directory, by digest; UserError if one is gone."""
    root = RunFiles.in_directory(directory).root
    for file in listed(spec):
        path = root / file.name
        if not path.is_file() or path.stat().st_size != file.num_bytes:
            raise UserError(
                f"{path} is missing or damaged; copy it from a member's directory, or start a new "
                "run with another --dir"
            )
    return {file.sha256: root / file.name for file in listed(spec)}


def read_signed_spec(directory: Path) -> SignedSpec | None:
    """The run in a bootstrap peer's directory, verified; None if there is none yet."""
    path = directory / SIGNED_SPEC_FILE
    try:
        return SignedSpec.unpack(path.read_bytes(), verify_with_key)
    except FileNotFoundError:
        return None
    except PeerError as error:
        raise UserError(
            f"{path}: {error}; restore it from a backup, or start a new run in another directory"
        ) from error


def _require_same_run(existing: SignedSpec, draft: RunSpec, owner: Identity, place: Path) -> None:
    names = ("the run", "the file")
    run = existing.spec
    completed = {"genesis": run.genesis, "protocol_version": run.protocol_version}
    problems = differences(run, draft.model_copy(update=completed), names)
    if existing.owner != owner.public_key:
        problems.append(f"owner: the run {existing.owner}, the key file {owner.public_key}")
    if problems:
        raise UserError(
            f"{place} holds the run {existing.run_id}, and a run that has started cannot be "
            "changed; undo the change, or start a new run with another --dir:\n  "
            + "\n  ".join(problems)
        )
