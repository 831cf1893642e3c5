"""Finds the size of the graphics card that Ollama would use.

It runs in a child process, because the process of `train` must not initialize a GPU's driver.
"""

from types import NoneType

from pydantic import BaseModel

from p2pdiloco_daemon.system.processes.call import ChildFunction, serve


class Card(BaseModel, frozen=True):
    total_bytes: int | None
    """The memory of the largest card, or None if torch sees none."""


FIND_CARD = ChildFunction("p2pdiloco_daemon.workflows.export.ollama_card", NoneType, NoneType, Card)


def _largest_card() -> Card:
    """Looks at the GPUs of NVIDIA, AMD and Apple, which Ollama uses whatever `--device` says.

    All of a card's memory counts, since the training will have left it by then.
    """
    import torch  # imported late: torch takes seconds

    from p2pdiloco_daemon.training.learner.device import count_gpus

    sizes = [torch.cuda.get_device_properties(index).total_memory for index in range(count_gpus())]
    if torch.mps.is_available():
        sizes.append(torch.mps.recommended_max_memory())
    return Card(total_bytes=max(sizes, default=None))


if __name__ == "__main__":
    serve(FIND_CARD, lambda *_: _largest_card())
