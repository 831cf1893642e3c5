"""`p2pdiloco check FILE`: runs the preflight check on a draft, and reports its data and costs."""

import argparse
import asyncio
import base64
import json
import shlex
import sys
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from p2pdiloco.errors import UserError
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.owner.drafting.defaults import resolve_draft
from p2pdiloco_daemon.owner.preflight.launch import CheckRequest
from p2pdiloco_daemon.owner.preflight.signing import build_draft
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.system.number_arguments import count_of
from p2pdiloco_daemon.system.signals import interruptible
from p2pdiloco_daemon.upgrade.run_file import read_run_file

if TYPE_CHECKING:
    from p2pdiloco_daemon.owner.preflight.inputs import Inputs

IGNORED_LABEL = -100
"""The label of a token without loss, as in transformers."""


def add_parser(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "check",
        description="Reads the data, rebuilds the model as a node would, compares its logits with "
        "the original's and takes a step. Reports what would be trained on and what a node needs. "
        "Exit status 1, with the cause, if the run cannot be trained. `bootstrap` does the same.",
    )
    parser.add_argument("file", type=Path, metavar="FILE", help="as `p2pdiloco new` wrote it")
    parser.add_argument("--json", action="store_true", help="print the report as one JSON object")
    parser.add_argument(
        "--examples",
        type=count_of("examples"),
        metavar="N",
        help="only print the first N examples, as JSON lines with text, input_ids and labels; "
        "for vision, with file, label and the scaled image as a data URL",
    )
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    try:
        base = arguments.file.absolute().parent
        draft = resolve_draft(read_run_file(arguments.file), base)
        if arguments.examples:
            _print_examples(draft, base, arguments.examples)
            return 0
        with TemporaryDirectory(prefix="p2pdiloco-check-") as scratch:
            request = CheckRequest(draft=draft, base=base, directory=Path(scratch), is_kept=False)
            with interruptible():
                _, report = asyncio.run(build_draft(request))
    except UserError as error:
        print(f"p2pdiloco: {error}", file=sys.stderr)
        return 1
    if arguments.json:
        print(report.model_dump_json())
    else:
        quoted = shlex.quote(str(arguments.file))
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
