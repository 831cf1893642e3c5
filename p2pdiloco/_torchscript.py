"""Lets hivemind 1.1.12 be imported with torch 2.16, which has removed `torch.jit.script`.

Two modules of hivemind use that decorator. While they load, torch gets a stand-in that leaves the
function as it is. All of hivemind stays usable.

Importing this module only installs an import hook, so it loads neither torch nor hivemind.
"""

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

_SCRIPTED = ("hivemind.moe.server.layers.common", "hivemind.utils.math")


class _Finder(MetaPathFinder):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec = PathFinder.find_spec(fullname, path) if fullname in _SCRIPTED else None
        if spec and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _Loader(fullname, spec.loader.path)
        return spec


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        jit = vars(import_module("torch.jit"))
        needs_stand_in = "script" not in jit
        jit.setdefault("script", lambda function: function)
        try:
            super().exec_module(module)
        finally:
            if needs_stand_in:
                del jit["script"]


sys.meta_path.insert(0, _Finder())
