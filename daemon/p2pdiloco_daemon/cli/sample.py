"""`p2pdiloco sample DIR`: generates text, answers about pictures or classifies with an export."""

import argparse
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.system.number_arguments import count_of
from p2pdiloco_daemon.workflows.export.hints import classifies_images

if TYPE_CHECKING:
    from p2pdiloco_daemon.workflows.export.generate import Sampler


def add_parser(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "sample",
        description="A chat model in DIR answers the PROMPT, or without one each line that you "
        "type. Of any other model this prints the PROMPT and its completion. A model that "
        "has learnt from pictures answers about those of --image. A "
        "classifier names the likeliest classes of each --image.",
    )
    parser.add_argument("directory", type=Path, metavar="DIR", help="as `export` wrote it")
    parser.add_argument(
        "--prompt", type=_valid_text, default="", help="a message, or text to complete"
    )
    parser.add_argument(
        "--tokens",
        type=count_of("tokens", 100_000),
        default=300,
        help="the most to write (default: %(default)s)",
    )
    parser.add_argument("--seed", type=int, default=0, help="another one gives another text")
    parser.add_argument(
        "--temperature",
        type=_temperature,
        help="replaces the export's settings; 0 takes the likeliest tokens (default: the "
        "settings in its generation_config.json; without any, 0.8, or 0 with --image)",
    )
    parser.add_argument(
        "--system",
        type=_valid_text,
        help="system message of a chat; '' for none (default: the one that it was trained with)",
    )
    parser.add_argument(
        "--device",
        default="auto",
        help="for a language model, as in `join`; a GPU that is too small loads it in 4-bit "
        "(default: %(default)s)",
    )
    parser.add_argument("--raw", action="store_true", help="continue the text, even if it can chat")
    parser.add_argument(
        "--image",
        type=Path,
        nargs="+",
        action="extend",
        default=[],
        metavar="FILE",
        help="pictures for a model of the task pictures or vision; with --prompt, a chat is about "
        "all of them together",
    )
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    path = arguments.directory
    if classifies_images(path) or (arguments.image and not _takes_pictures(path)):
        return _classify(arguments)
    if arguments.image and arguments.raw:
        raise UserError("--raw continues text, and takes no pictures; leave out --raw or --image")
    is_gguf = path.suffix == ".gguf" and path.is_file()
    if is_gguf or (any(path.glob("*.gguf")) and not any(path.glob("*config.json"))):
        raise UserError(
            f"{path} {'is' if is_gguf else 'has'} a GGUF file, which llama.cpp and Ollama run; "
            "for `sample`, export without --gguf"
        )
    quiet_libraries()
    from p2pdiloco_daemon.workflows.export.generate import (
        Sampler,  # imported late: torch takes seconds
    )

    sampler = Sampler(
        arguments.directory,
        arguments.tokens,
        arguments.seed,
        arguments.temperature,
        arguments.device,
        takes_pictures=bool(arguments.image),
    )
    if arguments.raw or not sampler.chats:
        if arguments.system:
            raise UserError("--system is for a chat, and this only continues text; leave it out")
        _show(arguments.prompt + sampler.continue_text(arguments.prompt), sampler.cut)
    else:
        _chat(sampler, arguments)
    return 0


def _chat(sampler: Sampler, arguments: argparse.Namespace) -> None:
    """Answers `--prompt`, or else each line that the user types.

    If there are pictures but no prompt, and the model was trained on one fixed question, it is
    asked that question about each picture.
    """
    system = sampler.system if arguments.system is None else arguments.system
    messages = [{"role": "system", "content": system}] if system else []
    images = [sampler.load_picture(each) for each in arguments.image]
    usual_question = sampler.processor.settings.question if images else None
    if usual_question and not arguments.prompt:
        asked = [*messages, {"role": "user", "content": usual_question}]
        for file, image in zip(arguments.image, images, strict=True):
            _show(f"{file}: {sampler.answer_about([image], asked)}", sampler.cut)
        return
    answer_to = partial(sampler.answer_about, images) if images else sampler.answer
    lines = [arguments.prompt] if arguments.prompt else _typed_lines()
    for line in lines:
        question = {"role": "user", "content": line}
        try:
            answer = answer_to([*messages, question])
        except KeyboardInterrupt:
            if arguments.prompt or not sys.stdin.isatty():
                raise
            print("\n[stopped; the chat continues without that message]", file=sys.stderr)
            continue
        messages += [question, {"role": "assistant", "content": answer}]
        _show(answer, sampler.cut)


def _show(text: str, cut: str | None) -> None:
    """Prints generated text, and says on stderr which limit has cut it off, if any."""
    print(text, flush=True)
    if cut:
        print(f"[cut off by {cut}]", file=sys.stderr)


def _takes_pictures(directory: Path) -> bool:
    """Returns whether the export of a language model has a processor for pictures."""
    names = ("processor_config.json", "preprocessor_config.json")
    return any((directory / name).exists() for name in names)


def _classify(arguments: argparse.Namespace) -> int:
    """Prints the likeliest classes of each `--image`, and returns the exit code."""
    directory = arguments.directory
    if not classifies_images(directory):
        raise UserError(
            f"--image is for an export of the task vision or pictures, and {directory} is none"
        )
    if not arguments.image or arguments.prompt or arguments.system:
        raise UserError(
            f"{directory} classifies images and takes no text; name one with --image FILE"
        )
    quiet_libraries()
    from p2pdiloco_daemon.workflows.export.classify import (
        Classifier,  # imported late: torch takes seconds
    )

    classifier = Classifier(directory)
    for path in arguments.image:
        print(classifier.describe(path), flush=True)
    return 0


def _typed_lines() -> Iterator[str]:
    """Yields the non-empty lines that the user types, until the input ends."""
    with suppress(ImportError):  # Some builds of Python lack readline.
        import readline  # noqa: F401  (gives `input` line editing and a history)
    print("type a message; Ctrl-D ends the chat", file=sys.stderr)
    with suppress(EOFError):
        while True:
            line = input("> " if sys.stdin.isatty() else "").strip()
            if line:
                yield _valid_text(line)


def _valid_text(text: str) -> str:
    """Returns the text, or raises UserError if it came from bytes that are not UTF-8."""
    try:
        return text.encode().decode()
    except UnicodeError:
        raise UserError(f"{text!r:.60} is not UTF-8; set the terminal's encoding to that") from None


def _temperature(text: str) -> float:
    with suppress(ValueError):
        if float(text) == 0 or 0.001 <= float(text) <= 10:
            return float(text)
    raise argparse.ArgumentTypeError(f"expected 0, or 0.001 to 10, got {text!r}")
