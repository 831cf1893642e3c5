"""`p2pdiloco sample DIR`: generates text, answers about pictures or classifies with an export."""

import argparse
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.options.flags import Flag, Operand, Options
from p2pdiloco_daemon.options.numbers import count_of
from p2pdiloco_daemon.options.shared import DEVICE
from p2pdiloco_daemon.system.imports import lasting_imports
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.workflows.export.hints import classifies_images

if TYPE_CHECKING:
    from p2pdiloco_daemon.workflows.export.generate import Sampler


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


@dataclass(frozen=True, kw_only=True)
class SampleOptions(Options):
    directory: Annotated[Path, Operand("the model, as `p2pdiloco export` wrote it", metavar="DIR")]
    prompt: Annotated[
        str,
        Flag(
            "a message, or text to complete",
            parse=_valid_text,
            metavar="TEXT",
            default_help="start a chat",
        ),
    ] = ""
    tokens: Annotated[
        int, Flag("the most tokens to write", parse=count_of("tokens", 100_000), metavar="N")
    ] = 300
    temperature: Annotated[
        float | None,
        Flag(
            "0 takes the likeliest tokens; it replaces the export's settings",
            parse=_temperature,
            metavar="T",
            default_help="those in its generation_config.json; without any, 0.8, or 0 with --image",
        ),
    ] = None
    seed: Annotated[int, Flag("another one gives another text", metavar="N")] = 0
    system: Annotated[
        str | None,
        Flag(
            "the system message of a chat, or '' for none",
            parse=_valid_text,
            metavar="TEXT",
            default_help="the one that it was trained with",
        ),
    ] = None
    raw: Annotated[bool, Flag("continue the text, even if the model can chat")] = False
    image: Annotated[
        tuple[Path, ...],
        Flag(
            "pictures for a model of the task pictures or vision; with --prompt, a chat is about "
            "all of them together",
            metavar="FILE",
            nargs="+",
        ),
    ] = ()
    device: Annotated[str, DEVICE] = "auto"


def run(options: SampleOptions) -> int:
    """Lets the chat model in DIR answer --prompt, or else each line that you type.

    Any other language model completes the prompt. A model that has learnt from pictures answers
    about those of --image, and a classifier names their likeliest classes. A GPU that is too small
    loads a language model in 4-bit.

    Example: p2pdiloco sample my-model --prompt "Who are you?"
    """
    path = options.directory
    if not path.exists():
        raise UserError(f"{path} does not exist; name the folder that `train` or `export` wrote")
    if classifies_images(path) or (options.image and not _takes_pictures(path)):
        return _classify(options)
    if options.image and options.raw:
        raise UserError("--raw continues text, and takes no pictures; leave out --raw or --image")
    is_gguf = path.suffix == ".gguf" and path.is_file()
    if is_gguf or (any(path.glob("*.gguf")) and not any(path.glob("*config.json"))):
        raise UserError(
            f"{path} {'is' if is_gguf else 'has'} a GGUF file, which llama.cpp and Ollama run; "
            "for `sample`, export without --gguf"
        )
    if not any((path / name).is_file() for name in ("config.json", "adapter_config.json")):
        raise UserError(f"{path} is no exported model: it has no config.json; export it first")
    with lasting_imports():  # They come late, because torch takes seconds.
        quiet_libraries()
        from p2pdiloco_daemon.workflows.export.generate import Sampler

    sampler = Sampler(
        options.directory,
        options.tokens,
        options.seed,
        options.temperature,
        options.device,
        takes_pictures=bool(options.image),
    )
    if options.raw or not sampler.chats:
        if options.system:
            raise UserError("--system is for a chat, and this only continues text; leave it out")
        _show(options.prompt + sampler.continue_text(options.prompt), sampler.cut)
    else:
        _chat(sampler, options)
    return 0


def _chat(sampler: Sampler, options: SampleOptions) -> None:
    """Answers `--prompt`, or else each line that the user types.

    If there are pictures but no prompt, and the model was trained on one fixed question, it is
    asked that question about each picture.
    """
    system = sampler.system if options.system is None else options.system
    messages = [{"role": "system", "content": system}] if system else []
    images = [sampler.load_picture(each) for each in options.image]
    usual_question = sampler.processor.settings.question if images else None
    if usual_question and not options.prompt:
        asked = [*messages, {"role": "user", "content": usual_question}]
        for file, image in zip(options.image, images, strict=True):
            _show(f"{file}: {sampler.answer_about([image], asked)}", sampler.cut)
        return
    answer_to = partial(sampler.answer_about, images) if images else sampler.answer
    lines = [options.prompt] if options.prompt else _typed_lines()
    for line in lines:
        question = {"role": "user", "content": line}
        try:
            answer = answer_to([*messages, question])
        except KeyboardInterrupt:
            if options.prompt or not sys.stdin.isatty():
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


def _classify(options: SampleOptions) -> int:
    """Prints the likeliest classes of each `--image`, and returns the exit code."""
    directory = options.directory
    if not classifies_images(directory):
        raise UserError(
            f"--image is for an export of the task vision or pictures, and {directory} is none"
        )
    if not options.image or options.prompt or options.system:
        raise UserError(
            f"{directory} classifies images and takes no text; name one with --image FILE"
        )
    with lasting_imports():  # They come late, because torch takes seconds.
        quiet_libraries()
        from p2pdiloco_daemon.workflows.export.classify import Classifier

    classifier = Classifier(directory)
    for path in options.image:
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
