"""Imports large libraries without the garbage collector, which would walk them again and again."""

import atexit
import gc
import importlib
import sys
from types import ModuleType


def import_lasting(module: str) -> ModuleType:
    """Imports the module, and exempts all objects that exist by then from later collections.

    For torch and transformers, that saves a sixth of the import's time. It also keeps their pages
    shared with forked children, because a collection writes to each object that it visits.
    """
    if module in sys.modules:
        return sys.modules[module]
    gc.disable()
    try:
        return importlib.import_module(module)
    finally:
        freeze_objects()
        gc.enable()


def freeze_objects() -> None:
    """Hides all objects that exist now from the garbage collector."""
    gc.freeze()
    atexit.unregister(_unfreeze_for_triton)
    atexit.register(_unfreeze_for_triton)


def _unfreeze_for_triton() -> None:
    """Lets the exit collect all objects, but only if it must: for torch, that takes a second.

    Triton, which comes with torch's CUDA build, would otherwise print dozens of lines about leaks.
    """
    if "triton" in sys.modules:
        gc.unfreeze()
