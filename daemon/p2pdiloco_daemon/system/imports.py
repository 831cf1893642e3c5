"""Imports the large libraries quickly, and turns a failed import into a sentence with the remedy.

A library may raise any error on import, so the traceback decides whether an import has failed, and
not the error's type. This module imports no third-party library itself.
"""

import atexit
import gc
import importlib
import re
import runpy
import shlex
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.metadata import requires
from pathlib import Path
from types import ModuleType

from p2pdiloco import installation
from p2pdiloco.errors import LibraryError, install_command, one_line

IMPORT_FAILED_CODE = 69
"""The exit code of a child whose import has failed, and whose last line on stderr is that sentence.
It is EX_UNAVAILABLE of sysexits.h."""

_OURS = {"__main__", "p2pdiloco", "p2pdiloco_bootstrap", "p2pdiloco_daemon"}
_DISTRIBUTIONS = {
    "google": "protobuf",
    "PIL": "pillow",
    "yaml": "pyyaml",
}
"""The distributions whose names differ from those of their packages."""


@contextmanager
def lasting_imports() -> Iterator[None]:
    """Stops the garbage collector for a block of imports, and then hides all objects from it.

    For torch and transformers, that saves a sixth of the import's time. It also keeps their pages
    shared with forked children, because a collection writes to each object that it visits. Nothing
    is hidden if the block finds its modules imported already.
    """
    num_modules = len(sys.modules)
    gc.disable()
    try:
        yield
    finally:
        if len(sys.modules) > num_modules:
            freeze_objects()
        gc.enable()


def import_lasting(module: str) -> ModuleType:
    """Imports one module within `lasting_imports`."""
    with lasting_imports():
        return importlib.import_module(module)


def freeze_objects() -> None:
    """Hides all objects that exist now from the garbage collector."""
    gc.freeze()
    atexit.unregister(_unfreeze_for_triton)
    atexit.register(_unfreeze_for_triton)


def import_failure(error: BaseException, *effects: BaseException) -> LibraryError | None:
    """Returns a LibraryError if `error` was caused by importing a required library, else None.

    `effects` is for the recursion. It has the errors that `error` has caused, to detect a cycle.
    """
    if any(error is each for each in effects):  # The error was raised from its own group.
        return None
    if isinstance(error, LibraryError):
        return error
    if isinstance(error, BaseExceptionGroup):
        failures = (import_failure(each, error, *effects) for each in error.exceptions)
        return next(filter(None, failures), None)
    packages = _being_imported(error) if isinstance(error, Exception) else []
    # The import was of an extra, or of the user's own code.
    if packages and not _is_required(packages[0]):
        return None
    cause = error.__context__ if isinstance(error, SystemExit) else error.__cause__
    failure = import_failure(cause, error, *effects) if cause else None
    if failure:
        return failure
    if not packages or not isinstance(error, Exception):
        return None
    return LibraryError(
        f"{packages[-1]} fails on import ({type(error).__name__}: {one_line(error)}); "
        f"install the tested versions with: {command_for_tested_versions()}"
    )


def run_child_module(module: str, preload_error: Exception | None = None) -> None:
    """Runs a module as `python -m` does, and exits with `IMPORT_FAILED_CODE` if a library fails.

    `preload_error` is the error of an import that the forkserver made for this module. It is raised
    in place of running the module.
    """
    try:
        if preload_error:
            raise preload_error
        runpy.run_module(module, run_name="__main__", alter_sys=True)
    except (Exception, SystemExit) as error:
        failure = import_failure(error)
        if not failure:
            raise
        sys.stderr.write(f"{failure}\n")
        sys.exit(IMPORT_FAILED_CODE)


def command_for_tested_versions() -> str:
    """Returns the command that installs the tested versions; see docs/how-to/install.md.

    It uses the installer and the source of this installation.
    """
    source = installation.source()
    requirement = f"p2pdiloco[tested] @ {source}"
    if installation.is_uv_tool():
        flags = ["--reinstall", "--python", installation.PYTHON_VERSION]
        return shlex.join(["uv", "tool", "install", *flags, requirement])
    if installation.is_pipx():
        return f"pipx install --force {shlex.quote(requirement)}"
    if installation.is_editable():
        requirement = f"--editable={source}[tested]"
    return install_command(requirement)


def _unfreeze_for_triton() -> None:
    """Lets the exit collect all objects, but only if it must: for torch, that takes a second.

    Triton, which comes with torch's CUDA build, would otherwise print dozens of lines about leaks.
    """
    if "triton" in sys.modules:
        gc.unfreeze()


def _being_imported(error: Exception) -> list[str]:
    """Returns the third-party packages that were being imported at `error`, the outermost first."""
    modules = [
        frame.f_globals.get("__name__", "__main__")
        for frame, _ in traceback.walk_tb(error.__traceback__)
        if frame.f_code.co_name == "<module>"
    ]
    if isinstance(error, ImportError) and error.name:
        modules.append(error.name)
    elif isinstance(error, SyntaxError) and error.filename:
        # Its module has not begun to run, so it has no frame.
        path = Path(error.filename)
        roots = [root for root in path.parents if str(root) in sys.path]
        modules += [path.relative_to(root).parts[0] for root in roots[:1]]
    packages = (module.partition(".")[0] for module in modules)
    return [name for name in packages if name not in _OURS and name not in sys.stdlib_module_names]


def _is_required(package: str) -> bool:
    """Returns whether p2pdiloco requires the package, or pins it in the extra `tested`."""
    lines = (
        line for line in requires("p2pdiloco") or () if "extra" not in line or "tested" in line
    )
    names = {re.split(r"[^\w-]", line)[0].replace("-", "_") for line in lines}
    return _DISTRIBUTIONS.get(package, package).lower() in names
