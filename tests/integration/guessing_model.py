"""A tiny model that can play the environment `guess`."""

import random

import numpy as np
import torch
from torch.nn.functional import cross_entropy

from p2pdiloco.models.presets import build_model
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.system.processes.shared_memory import Vector


def taught_digits(spec: RunSpec) -> Vector:
    """Returns the weights of a model that has learnt to say digits, and so gets several turns."""
    model = build_model(spec.model, spec.seed, spec.data.sequence_length)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    rng = random.Random(1)
    for _ in range(30):
        batch = torch.tensor([list(_game(rng).encode()) for _ in range(8)])
        logits = model(input_ids=batch[:, :-1]).logits
        loss = cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten())
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        optimizer.zero_grad()
    [fragment] = fragments_of(spec)
    values: Vector = np.empty(fragment.size, np.float32)
    parameters = dict(model.named_parameters())
    for slot in fragment.slots:
        values[slot.span] = parameters[slot.name].detach().numpy().ravel()
    return values


def _game(rng: random.Random) -> str:
    guesses = (f"{rng.randrange(10)}{rng.choice(('more', 'less'))}" for _ in range(3))
    return "Guess 0 to 9.\n" + "\n".join(guesses)
