"""`p2pdiloco new FILE`: writes the draft of a run spec, and the owner's key beside it.

`owner/drafting/` makes the draft from the options. `bootstrap` or `train` signs it later.
"""

import argparse
import shlex
from pathlib import Path

from p2pdiloco_daemon.cli.options.draft_flags import add_draft_options
from p2pdiloco_daemon.owner.drafting.options import DraftOptions
from p2pdiloco_daemon.owner.drafting.run_draft import draft_run
from p2pdiloco_daemon.owner.drafting.spec_file import write_draft
from p2pdiloco_daemon.owner.run_file import owner_key_path


def add_parser(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "new",
        description="Writes a commented run spec to FILE (TOML) and the key that will sign it "
        "beside it. Edit the spec, then start the run with `p2pdiloco bootstrap FILE`. "
        "Whoever holds the key owns the run: keep it, and give it to nobody.",
    )
    parser.add_argument("file", type=Path, metavar="FILE", help="for example run.toml")
    add_draft_options(parser)
    parser.add_argument(
        "--all",
        action="store_true",
        help="write every key with its description (default: those most often changed)",
    )
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    path: Path = arguments.file
    options = DraftOptions.parsed(vars(arguments))
    draft, notes = draft_run(options, path)
    write_draft(path, draft, options.settings, all_keys=arguments.all)
    for note in notes:
        print(note)
    print(f"{path}: the run's description; read and edit it")
    print(f"{owner_key_path(path)}: the owner's key; keep it safe and to yourself")
    quoted = shlex.quote(str(path))
    print(f"next: p2pdiloco bootstrap {quoted}")
    print(f"or train here too, and export at the end: p2pdiloco train {quoted}")
    print(f"or first see what it would train on, and what that takes: p2pdiloco check {quoted}")
    return 0
