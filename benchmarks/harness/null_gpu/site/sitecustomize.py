"""Installs `values.py` in each process on the null GPU, as soon as it has imported torch."""

import os
import sys
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType


class _TorchLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        from benchmarks.harness.null_gpu import values

        values.install(float(os.environ["NULL_GPU_VALUES"]))


class _TorchFinder:
    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name) if name == "torch" else None
        if spec and spec.origin:
            spec.loader = _TorchLoader(name, spec.origin)
        return spec


if os.environ.get("NULL_GPU_VALUES"):
    sys.meta_path.insert(0, _TorchFinder())
