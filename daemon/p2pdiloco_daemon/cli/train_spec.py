"""Finds the spec file that `p2pdiloco train` means, and writes it the first time.

The same options lead to the same file, and so to the same run, even if its owner has tuned it.
"""

import argparse
import os
import re
import shlex
import unicodedata
from collections.abc import Iterator
from contextlib import suppress
from glob import glob
from itertools import count
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco.recipes.drafts import EPOCHS_MAX, FINE_TUNING_EPOCHS
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.toml import differences, read_spec_file
from p2pdiloco_daemon.cli.bootstrap import find_run
from p2pdiloco_daemon.cli.new import add_draft_options, described_draft, write_draft
from p2pdiloco_daemon.first_peer.directory import EXPORTED_FILE
from p2pdiloco_daemon.first_peer.run_file import owner_key_path
from p2pdiloco_daemon.preflight.signing import SIGNED_SPEC_FILE

STEM_CHARS_MAX = 40

_SUBJECT = re.compile(
    r"(task|model\.|adapter\.start|end\.|rl\.(code|prompts)|data\.(?!sequence_length|augment))"
)
"""The keys that the options set. Any other may be edited in the file."""


def spec_file_for(arguments: argparse.Namespace) -> Path:
    """Returns the file that was named, or else the first of NAME.toml, NAME-2.toml ... in the
    working directory that is missing or describes this run. Raises UserError."""
    if not _describes_a_run(arguments):
        if arguments.file is None:
            raise UserError(
                "say what to train: p2pdiloco train --model NAME --data FILE, or name a run's "
                "file, as in p2pdiloco train run.toml"
            )
        return Path(arguments.file)
    named: Path | None = arguments.file
    for path in [named] if named else numbered(Path(f"{_stem(arguments)}.toml")):
        if not (os.path.lexists(path) or os.path.lexists(owner_key_path(path))):
            break
        if not (reason := _why_other(path, arguments)):
            return path
        if named:
            raise UserError(
                f"{path} {reason}; name another file for a new run, or go on with that one: "
                f"p2pdiloco train {shlex.quote(str(path))}"
            )
        print(f"{path} {reason}, and is left alone")
    draft, notes = _draft(path, arguments)
    write_draft(path, draft)
    written = f"wrote {path}, the run's description, and {owner_key_path(path)}, the owner's key"
    print(*notes, f"{written}; keep the key to yourself", sep="\n", flush=True)
    return path


def numbered(path: Path) -> Iterator[Path]:
    """Yields run.toml, run-2.toml, run-3.toml and so on."""
    yield path
    yield from (path.with_stem(f"{path.stem}-{number}") for number in count(2))


def _describes_a_run(arguments: argparse.Namespace) -> bool:
    add_draft_options(parser := argparse.ArgumentParser())
    return any(
        vars(arguments)[name] != unset for name, unset in vars(parser.parse_args([])).items()
    )


def _draft(path: Path, arguments: argparse.Namespace) -> tuple[RunSpec, list[str]]:
    """Unlike in `new`, a pretrained model gets an adapter by default, and a new one an end."""
    options = argparse.Namespace(**vars(arguments) | {"file": path})
    if options.model:
        options.adapter = options.adapter or "lora"
    elif not (options.data or options.preset):
        raise UserError("say what to train with --model and --data, or leave out the run's options")
    elif not (options.end_tokens or options.own_data):
        options.epochs = options.epochs or FINE_TUNING_EPOCHS
    if options.model and not (options.data or options.code or options.prompts):
        raise UserError("--model needs --data: the files or the dataset to learn from")
    return described_draft(options)


def _why_other(path: Path, arguments: argparse.Namespace) -> str | None:
    """Returns None if the file describes the run of the options."""
    wanted, _ = _draft(path, arguments)
    try:
        found = read_spec_file(path)
    except UserError:
        if owner_key_path(path).exists() and path.exists():
            raise  # a mistake in an edited spec must not start a second run
        return "is no run's description" if path.exists() else "has a key of that name beside it"
    may_be_fitted = found.end.epochs in range(FINE_TUNING_EPOCHS, EPOCHS_MAX + 1)
    if may_be_fitted and arguments.model and not (arguments.epochs or arguments.end_tokens):
        wanted = wanted.model_copy(update={"end": found.end})
    changes = [
        each for each in differences(found, wanted, ("it has", "now")) if _SUBJECT.match(each)
    ]
    if bool(found.adapter) != bool(wanted.adapter):
        changes.append(f"it has {'an' if found.adapter else 'no'} adapter")
    if changes:
        return f"describes another run ({'; '.join(changes)})"
    find_run(run := argparse.Namespace(file=path, dir=arguments.dir))
    changed = (run.dir / EXPORTED_FILE).exists() and changed_data(path, found, run.dir)
    return f"was trained to its end before {changed} changed" if changed else None


def changed_data(file: Path, draft: RunSpec, first_peer: Path) -> Path | None:
    """Returns a data file that was written after the run was signed, and is none of `train`'s."""
    ours = re.compile(rf"\.|{re.escape(file.stem)}(-\d+)?(\.toml$|\.key$|-model)")
    with suppress(OSError):  # it is not signed yet, or the data has gone
        signed_at = (first_peer / SIGNED_SPEC_FILE).stat().st_mtime
        for name in (*draft.data.paths, *draft.data.eval_paths):
            found = glob(os.path.expanduser(name), root_dir=file.parent, recursive=True) or [name]
            for root in (file.parent / os.path.expanduser(each) for each in found):
                for path in root.rglob("*") if root.is_dir() else [root]:
                    is_ours = any(map(ours.match, path.relative_to(root).parts))
                    if path.is_file() and path.stat().st_mtime > signed_at and not is_ours:
                        return path
    return None


def _stem(arguments: argparse.Namespace) -> str:
    """Names a run after what it learns from."""
    source = next(iter(arguments.data), None) or arguments.prompts or arguments.code or ""
    name = Path(os.path.abspath(os.path.expanduser(source))).name if source else ""
    plain = unicodedata.normalize("NFKD", name).encode("ascii", "ignore").decode()
    words = re.findall("[a-z0-9]+", plain.lower().partition(".")[0])
    return "-".join(words)[:STEM_CHARS_MAX].strip("-") or "run"
