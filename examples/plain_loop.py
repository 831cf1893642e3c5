"""A plain PyTorch loop as a learner: a CNN reads tilted digits.

python examples/plain_loop.py            # starts a run, and prints its invite
python examples/plain_loop.py INVITE     # joins it, here or on another machine
"""

import argparse

import numpy as np
import torch
from PIL import Image, ImageDraw
from torch import nn

import p2pdiloco

parser = argparse.ArgumentParser()
parser.add_argument("invite", nargs="?")
parser.add_argument("--steps", type=int, default=20_000)
arguments = parser.parse_args()


def draw(digit: int) -> torch.Tensor:
    """Returns the digit at a random angle, in 8 by 8 pixels."""
    image = Image.new("L", (32, 32))
    ImageDraw.Draw(image).text((16, 16), str(digit), "white", anchor="mm", font_size=36)
    tilted = image.rotate(30 * torch.randn(1).item())
    return torch.tensor(np.array(tilted.reduce(4)))[None] / 255


labels = torch.arange(1800) % 10
images = torch.stack([draw(digit) for digit in labels.tolist()])
num_held_out = 300

model = nn.Sequential(
    *(nn.Conv2d(1, 32, 3), nn.BatchNorm2d(32), nn.ReLU()),
    *(nn.Conv2d(32, 64, 3), nn.BatchNorm2d(64), nn.ReLU()),
    *(nn.Flatten(), nn.Linear(64 * 4 * 4, 10)),
)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)

if arguments.invite:
    swarm = p2pdiloco.attach(model, optimizer, invite=arguments.invite)
else:
    swarm = p2pdiloco.attach(model, optimizer, start="digits.toml")

for step in range(1, arguments.steps + 1):
    batch = torch.randint(num_held_out, len(images), (32,))
    loss = nn.functional.cross_entropy(model(images[batch]), labels[batch])
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    if step % 1000 == 0 or step == arguments.steps:
        guesses = model.eval()(images[:num_held_out]).argmax(1)
        print(f"step {step}: accuracy {(guesses == labels[:num_held_out]).float().mean():.3f}")
        model.train()
    if swarm.finished:  # by the owner's `p2pdiloco finish`
        break
