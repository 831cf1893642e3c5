"""The task `script`: each member's own program trains the model (docs/how-to/attach.md)."""

from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

import torch
from safetensors.torch import load_file

from p2pdiloco.errors import UserError
from p2pdiloco.export.attached import write_adapter, write_module
from p2pdiloco.export.origin import Origin
from p2pdiloco.export.weights import dtype_of
from p2pdiloco.models.attached import FIXED_FILE, read_layout
from p2pdiloco.models.memory.fit import Precision
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.merge import Vector
from p2pdiloco.spec.files import listed
from p2pdiloco.tasks.base import Task

NEEDS_A_SCRIPT = (
    "its members bring the model in a training script; call p2pdiloco.attach(model, optimizer, "
    "invite=...) in that script, which you get from the run's owner"
)


class ScriptTask(Task):
    """The task `script`. A node has no code for the model, so it can only export the tensors."""

    def model(self, precision: Precision = "float32", device: str = "cpu") -> NoReturn:
        raise UserError(f"a node cannot build the model of this run: {NEEDS_A_SCRIPT}")

    def trainer(self, *_arguments: object, **_options: object) -> NoReturn:
        self.model()

    def export(
        self,
        anchors: Sequence[Vector],
        folder: Path,
        precision: Precision = "float32",
        *,
        adapter_only: bool = False,
    ) -> list[str]:
        """Writes the model's state dict, or only the adapter of a peft model. Returns warnings."""
        layout = read_layout(self.files.model)
        dtype = dtype_of(precision)
        has_fixed = listed(self.spec, f"model/{FIXED_FILE}")
        state = load_file(self.files.model / FIXED_FILE) if has_fixed else {}
        for fragment, anchor in zip(fragments_of(self.spec), anchors, strict=True):
            for slot in fragment.slots:
                state[slot.name] = torch.tensor(anchor[slot.span]).view(slot.shape).to(dtype)
        origin = Origin(self.spec, self.files)
        if adapter_only:
            return write_adapter(layout, state, origin, folder)
        return write_module(layout, state, origin, folder, precision)
