"""Finds llama.cpp's convert_hf_to_gguf.py, and runs it in a child process.

The script runs with this installation's torch and transformers. Its makers publish it only as
source, and p2pdiloco downloads no code, so the user has to fetch it.
"""

import asyncio
import errno
import os
import runpy
import shlex
import shutil
import sys
from pathlib import Path
from types import NoneType
from typing import NoReturn

from platformdirs import user_cache_path
from pydantic import BaseModel

from p2pdiloco.errors import UserError
from p2pdiloco.patching import patch
from p2pdiloco_daemon.system.disk import free_disk_bytes
from p2pdiloco_daemon.system.processes.call import (
    ChildFailed,
    ChildFunction,
    Timeouts,
    call_in_child,
    serve,
)

SCRIPT = "convert_hf_to_gguf.py"
REPOSITORY = "https://github.com/ggml-org/llama.cpp"
TESTED_COMMIT = "0c1e57098bba43ac29e6e3b677cdceebdd22334f"
"""The commit whose converter we have tested. We set one of its attributes, which later commits may
rename."""

START_S = 600.0
"""The part of a conversion's time limit that does not depend on the model's size."""
BYTES_PER_S_MIN = 2e6
"""A program that works through a model's files more slowly than this counts as hung."""

FREE_BYTES_MIN = 1 << 20
"""A failed conversion is blamed on a full disk if less than this is free. numpy, which writes the
tensors, does not name that cause."""


class _Request(BaseModel, frozen=True):
    script: Path
    source: Path
    options: tuple[str, ...]


_CONVERT = ChildFunction("p2pdiloco_daemon.system.gguf_converter", _Request, NoneType, NoneType)


def require_tools(why_converter: str | None = None) -> None:
    """Raises UserError if `--gguf` lacks llama.cpp's converter, with the command that fetches it.

    `why_converter` says why this model needs the converter, if it does.
    """
    if why_converter and _find_script() is None:
        raise UserError(
            f"--gguf needs llama.cpp's converter for this model, since {why_converter}: "
            f"{_fetch_command()}"
        )


def convert(source: Path, file: Path, *options: str) -> None:
    """Converts the checkpoint in `source` to `file`.

    This blocks, and raises UserError or OSError.
    """
    script = _find_script()
    assert script, "`require_tools` comes first"
    request = _Request(
        script=script, source=source.absolute(), options=(f"--outfile={file}", *options)
    )
    try:
        asyncio.run(call_in_child(_CONVERT, request, Timeouts(total_s=time_limit_s(source))))
    except ChildFailed as error:
        if free_disk_bytes(file) < FREE_BYTES_MIN:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)) from error
        raise UserError(
            f"llama.cpp's {script} fails on this model ({error}); p2pdiloco was tested with its "
            f"commit {TESTED_COMMIT[:7]}, and a newer one may know a newer model"
        ) from error


def time_limit_s(folder: Path) -> float:
    """Returns the time limit of a program that processes all files in `folder`."""
    return START_S + sum(each.stat().st_size for each in folder.iterdir()) / BYTES_PER_S_MIN


def _fetch_command() -> str:
    """Returns the shell command that fetches the tested commit, without the files of any other."""
    folder = str(_checkout())
    clone = ["git", "clone", "--filter=blob:none", "--no-checkout", REPOSITORY, folder]
    checkout = ["git", "-C", folder, "checkout", TESTED_COMMIT]
    return f"{shlex.join(clone)} && {shlex.join(checkout)}"


def _checkout() -> Path:
    return user_cache_path("p2pdiloco") / "llama.cpp"


def _find_script() -> Path | None:
    """Looks for the converter in the user's cache folder, and then on PATH."""
    folders = os.pathsep.join([str(_checkout()), *os.get_exec_path()])
    found = shutil.which(SCRIPT, os.R_OK, folders)
    return Path(found).resolve() if found else None


def _convert_here(request: _Request) -> None:
    """Runs the converter in this process, which is the child."""
    os.environ["HF_HUB_OFFLINE"] = "1"
    _use_tokenizer_of(request.source)
    sys.path.insert(0, str(request.script.parent))
    sys.argv = [str(request.script), str(request.source), *request.options]
    script = runpy.run_path(str(request.script))
    # Layers that predict further tokens are not trained, and transformers does not save them.
    patch(script["ModelBase"], "no_mtp", True)
    script["main"]()


def _use_tokenizer_of(source: Path) -> None:
    """Makes the converter use the tokenizer as p2pdiloco loads it, and run no checkpoint's code.

    The converter recognizes a tokenizer by how its tokenizer.json splits a text, and AutoTokenizer
    of transformers 5 may ignore that file's rules. For some model families, the converter would
    also run code that comes with the checkpoint.
    """
    from transformers import AutoTokenizer, dynamic_module_utils

    from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer

    def refuse(*_: object, **__: object) -> NoReturn:
        raise UserError("llama.cpp's converter wants to run code that came with the checkpoint")

    tokenizer = load_tokenizer(str(source))
    patch(AutoTokenizer, "from_pretrained", lambda *_, **__: tokenizer)
    patch(dynamic_module_utils, "get_cached_module_file", refuse)


if __name__ == "__main__":
    serve(_CONVERT, lambda request, _: _convert_here(request))
