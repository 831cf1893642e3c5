"""`p2pdiloco new` and `check`: write the draft of a run spec, and try it.

`bootstrap` or `train` signs the draft later.
"""

import asyncio
import base64
import json
import shlex
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Annotated

from p2pdiloco.errors import UserError
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.options.flags import Flag, Nested, Operand, Options
from p2pdiloco_daemon.options.numbers import count_of
from p2pdiloco_daemon.options.shared import JSON, RUN_FILE
from p2pdiloco_daemon.owner.drafting.options import DraftOptions
from p2pdiloco_daemon.owner.drafting.run_draft import draft_run, resolve_draft
from p2pdiloco_daemon.owner.drafting.spec_file import write_draft
from p2pdiloco_daemon.owner.preflight.launch import CheckRequest
from p2pdiloco_daemon.owner.preflight.signing import build_draft
from p2pdiloco_daemon.owner.run_file import owner_key_path
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.system.signals import interruptible
from p2pdiloco_daemon.upgrade.run_file import read_run_file

IGNORED_LABEL = -100
"""The label of a token without loss, as in transformers."""


@dataclass(frozen=True, kw_only=True)
class NewOptions(Options):
    USUAL = (
        "FILE --model --data --eval-data --epochs --lr --max-length --adapter --rank --batch-size "
        "--task --set"
    )

    file: Annotated[Path, Operand("the file to write, such as run.toml")]
    draft: Annotated[DraftOptions, Nested()]
    all: Annotated[
        bool, Flag("write every key with its description", default_help="those most often changed")
    ] = False


def run_new(options: NewOptions) -> int:
    """Writes a commented run spec to FILE (TOML), and beside it the key that will sign it.

    Edit the spec, then start the run with `p2pdiloco bootstrap FILE`. Whoever holds the key owns
    the run: keep it, and give it to nobody.

    Example: p2pdiloco new run.toml --model ./base --data chats.jsonl --adapter lora
    """
    path = options.file
    draft, notes = draft_run(options.draft, path)
    write_draft(path, draft, options.draft.settings, all_keys=options.all)
    for note in notes:
        print(note)
    print(f"{path}: the run's description; read and edit it")
    print(f"{owner_key_path(path)}: the owner's key; keep it safe and to yourself")
    quoted = shlex.quote(str(path))
    print(f"next: p2pdiloco bootstrap {quoted}")
    print(f"or train here too, and export at the end: p2pdiloco train {quoted}")
    print(f"or first see what it would train on, and what that takes: p2pdiloco check {quoted}")
    return 0


if TYPE_CHECKING:
    from p2pdiloco_daemon.owner.preflight.inputs import Inputs


@dataclass(frozen=True, kw_only=True)
class CheckOptions(Options):
    file: Annotated[Path, RUN_FILE]
    examples: Annotated[
        int | None,
        Flag(
            "only print the first N examples, as the model sees them; they are JSON lines with "
            "text, input_ids and labels, or for vision with file, label and the scaled image as a "
            "data URL",
            parse=count_of("examples"),
            metavar="N",
        ),
    ] = None
    json: Annotated[bool, JSON] = False


def run_check(options: CheckOptions) -> int:
    """Reports what the run in FILE would train on, and what a node needs.

    It reads the data, rebuilds the model as a node would, compares its logits with the original's
    and takes a step. Exit status 1, with the cause, if the run cannot be trained.

    Example: p2pdiloco check run.toml
    """
    try:
        base = options.file.absolute().parent
        draft = resolve_draft(read_run_file(options.file), base)
        if options.examples:
            _print_examples(draft, base, options.examples)
            return 0
        with TemporaryDirectory(prefix="p2pdiloco-check-") as scratch:
            request = CheckRequest(draft=draft, base=base, directory=Path(scratch), is_kept=False)
            with interruptible():
                _, report = asyncio.run(build_draft(request))
    except UserError as error:
        print(f"p2pdiloco: {error}", file=sys.stderr)
        return 1
    if options.json:
        print(report.model_dump_json())
    else:
        quoted = shlex.quote(str(options.file))
        print(*report.lines(), f"next: p2pdiloco bootstrap {quoted}", sep="\n")
    return 0


def _print_examples(draft: RunSpec, base: Path, count: int) -> None:
    """Prints the first `count` examples as JSON lines, and the report on the data to stderr."""
    quiet_libraries()
    from p2pdiloco_daemon.owner.preflight.inputs import Inputs  # imported late: it takes seconds

    inputs = Inputs(draft, base)
    rows = _text_rows(inputs) if draft.traits.has_sequences else _image_rows(inputs)
    for row in islice(rows, count):
        print(json.dumps(row, ensure_ascii=not sys.stdout.isatty()))
    for line in inputs.report.lines():
        print(line, file=sys.stderr)
    for warning in inputs.warnings:
        print(f"warning: {warning}", file=sys.stderr)


def _text_rows(inputs: Inputs) -> Iterator[dict[str, object]]:
    """Yields each tokenized sequence with its decoded text and its labels."""
    from p2pdiloco.data.checks.dropped_data import with_length_advice

    num_sequences = inputs.draft.traits.num_sequences
    examples = with_length_advice(inputs.data.examples()[1], inputs.report)
    for example in examples:
        for sequence in example.sequences(num_sequences):
            ids = sequence.tokens.tolist()
            labels = sequence.tokens.copy()
            labels[~sequence.is_target] = IGNORED_LABEL
            text = inputs.tokenizer.decode(ids, clean_up_tokenization_spaces=False)
            yield {"text": text, "input_ids": ids, "labels": labels.tolist()}


def _image_rows(inputs: Inputs) -> Iterator[dict[str, object]]:
    """Yields each resized image as a data URL, with its origin and its label."""
    from p2pdiloco.data.classification.reader import open_images, prepare_images
    from p2pdiloco_daemon.owner.preflight.vision_build import architecture_of

    data = inputs.draft.data
    report = inputs.report
    _, processing = architecture_of(inputs)
    source = open_images(data, inputs.base, report, data.classes)
    for image in prepare_images(source, processing.resize, report):
        png = base64.b64encode(image.png).decode()
        yield {"file": image.origin, "label": image.label, "image": f"data:image/png;base64,{png}"}
