"""Turns a draft into a run: builds it, tests it and signs it.

The owner creates the first weights once, and everybody else fetches them. A shared seed would not
do, because torch's random numbers differ between instruction sets.
"""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from pydantic import TypeAdapter, ValidationError

from p2pdiloco.errors import PeerError, UserError
from p2pdiloco.models.memory.capacity import with_length
from p2pdiloco.recipes.sameness import changes_to_signed
from p2pdiloco.spec import GenesisSpec, RunSpec
from p2pdiloco.spec.files import RunFiles, listed
from p2pdiloco.spec.signed import SignedSpec, bytes_to_sign, canonical_bytes
from p2pdiloco_bootstrap.membership.identity import Identity, verify_with_key
from p2pdiloco_daemon.owner.preflight.forecast import MEMBERS
from p2pdiloco_daemon.owner.preflight.launch import (
    ANY_HARDWARE,
    CheckRequest,
    Hardware,
    OnBase,
    check_draft,
)
from p2pdiloco_daemon.owner.preflight.report import Report
from p2pdiloco_daemon.storage.files import write_whole
from p2pdiloco_daemon.storage.layout import SPEC_FILE
from p2pdiloco_daemon.system.processes.forkserver import Forkserver
from p2pdiloco_daemon.training.learner.supervision.preloader import Preloader
from p2pdiloco_daemon.upgrade.old_spec import read_old_spec

_UNSIGNED_KEY_FILES = {"eval_paths": "genesis/eval-paths.json", "paths": "genesis/paths.json"}
"""The file of each key of [data] that signing leaves out; `RunSpec.with_genesis` says why. They
stay in the bootstrap peer's directory, so that a later change is noticed."""
_PATHS = TypeAdapter(tuple[str, ...])


class AnyReport(Protocol):
    """The result of a check, as text and as JSON."""

    def lines(self) -> list[str]: ...

    def model_dump_json(self) -> str: ...


async def prepare_run(
    draft: RunSpec,
    owner: Identity,
    directory: Path,
    base: Path = Path(),
    *,
    on_checked: Callable[[AnyReport], None] = lambda _: None,
    forkserver: Forkserver | None = None,
    num_members: int = MEMBERS,
    hardware: Hardware = ANY_HARDWARE,
    on_shortened: Callable[[int], None] = lambda _: None,
    membership_id: str | None = None,
    on_base: OnBase | None = None,
    preloader: Preloader | None = None,
) -> SignedSpec:
    """Returns the signed run in `directory`, after building it from the draft if there is none.

    If the check lowers the sequence length, `on_shortened` gets it before the run is signed.
    Raises UserError if the draft cannot be trained, or differs from the run that is there.
    """
    existing = await asyncio.to_thread(read_signed_spec, directory)
    if existing is not None:
        require_same_run(existing, draft, owner, directory)
        return existing
    request = CheckRequest(
        draft=draft, directory=directory, base=base, num_members=num_members, hardware=hardware
    )
    genesis, report = await build_draft(request, forkserver, on_base, preloader)
    genesis = genesis.model_copy(update={"membership_id": membership_id})
    if isinstance(report, Report) and report.length and report.length.chosen:
        draft = with_length(draft, report.length.chosen)
        await asyncio.to_thread(on_shortened, report.length.chosen)
    on_checked(report)
    signed = sign_spec(draft.with_genesis(genesis), owner)
    await asyncio.to_thread(write_whole, directory / SPEC_FILE, signed.pack(), ())
    return signed


def sign_spec(run: RunSpec, owner: Identity) -> SignedSpec:
    spec_bytes = canonical_bytes(run)
    return SignedSpec(spec_bytes, owner.public_key, owner.sign(bytes_to_sign(spec_bytes)))


async def build_draft(
    request: CheckRequest,
    forkserver: Forkserver | None = None,
    on_base: OnBase | None = None,
    preloader: Preloader | None = None,
) -> tuple[GenesisSpec, AnyReport]:
    """Builds the run in the request's directory. Raises UserError if it cannot be trained."""
    if request.draft.model.module:
        # imported late: torch takes seconds
        from p2pdiloco_daemon.owner.preflight.module_run import build_module_run

        return await asyncio.to_thread(
            build_module_run, request.draft, request.base, request.directory
        )
    checked = await check_draft(request, forkserver, on_base, preloader)
    return checked.genesis, checked.report


def served_files(spec: RunSpec, directory: Path) -> dict[str, Path]:
    """Returns the paths of the run's files by digest. Raises UserError if one is missing or cut."""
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
    """Reads and verifies the run in a bootstrap peer's directory. Returns None if there is none.

    A spec that `is_outdated` can only be looked at, until `upgrade` has replaced it.
    """
    path = directory / SPEC_FILE
    try:
        return read_old_spec(directory) or SignedSpec.unpack(path.read_bytes(), verify_with_key)
    except FileNotFoundError:
        return None
    except PeerError as error:
        raise UserError(
            f"{path}: {error}; restore it from a backup, or start a new run in another directory"
        ) from error


def require_same_run(existing: SignedSpec, draft: RunSpec, owner: Identity, path: Path) -> None:
    """Raises UserError if the draft or the owner's key differs from the signed run's."""
    run = with_unsigned_keys(existing.spec, path)
    problems = changes_to_signed(run, draft)
    if existing.owner != owner.public_key:
        problems.append(f"owner: the run {existing.owner}, the key file {owner.public_key}")
    if problems:
        raise UserError(
            f"{path} holds the run {existing.run_id}, and a run that has started cannot be "
            "changed; undo the change (`p2pdiloco amend` sets learning rates and the end), or "
            "start a new run with `p2pdiloco train`, or with another --dir:\n  "
            + "\n  ".join(problems)
        )


def keep_unsigned_keys(draft: RunSpec, directory: Path) -> None:
    """Stores the unsigned keys of a draft that has been built in `directory`."""
    for key, name in _UNSIGNED_KEY_FILES.items():
        write_whole(directory / name, _PATHS.dump_json(getattr(draft.data, key)), ())


def with_unsigned_keys(run: RunSpec, directory: Path) -> RunSpec:
    """Returns the run with the unsigned keys of its draft."""
    stored = {}
    for key, name in _UNSIGNED_KEY_FILES.items():
        path = directory / name
        try:
            if path.exists():
                stored[key] = _PATHS.validate_json(path.read_bytes())
        except ValidationError as error:
            raise UserError(
                f"{path} is damaged; write the value of data.{key} into it, as a JSON list"
            ) from error
    return run.model_copy(update={"data": run.data.model_copy(update=stored)})
