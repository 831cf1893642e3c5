"""Several devices as one learner: a byte-level transformer under FSDP2.

torchrun --standalone --nproc-per-node 2 examples/sharded.py           # starts a run
torchrun --standalone --nproc-per-node 2 examples/sharded.py INVITE    # joins it
python examples/sharded.py INVITE                                      # joins it with one device
"""

import os
import sys
from pydoc_data.topics import topics

import torch
from torch import distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import p2pdiloco

WIDTH, LENGTH = 64, 64


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(256, WIDTH)
        self.positions = nn.Parameter(torch.zeros(LENGTH, WIDTH))
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, 0.0, batch_first=True) for _ in range(2)
        )
        self.head = nn.Linear(WIDTH, 256)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        hidden = self.tokens(tokens) + self.positions
        mask = nn.Transformer.generate_square_subsequent_mask(LENGTH, tokens.device)
        for layer in self.layers:
            hidden = layer(hidden, mask, is_causal=True)
        logits: torch.Tensor = self.head(hidden)
        return logits


device = f"cuda:{os.environ.get('LOCAL_RANK', 0)}" if torch.cuda.is_available() else "cpu"
model = Model().to(device)
if "RANK" in os.environ:
    dist.init_process_group("gloo" if device == "cpu" else "nccl")
    for part in (*model.layers, model):
        fully_shard(part)
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)

if len(sys.argv) > 1:
    swarm = p2pdiloco.attach(model, optimizer, invite=sys.argv[1])
else:
    swarm = p2pdiloco.attach(model, optimizer, start="manual.toml")

torch.seed()  # every rank and member draws batches of its own
windows = torch.tensor(list("".join(topics.values()).encode())).unfold(0, LENGTH + 1, 1)
while not swarm.finished:  # until the owner's `p2pdiloco finish`
    batch = windows[torch.randint(len(windows), (8,))].to(device)
    loss = nn.functional.cross_entropy(model(batch[:, :-1]).flatten(0, 1), batch[:, 1:].flatten())
    optimizer.zero_grad()
    loss.backward()
    swarm.report(loss=loss)  # optional: for the status page
    optimizer.step()

with torch.no_grad():
    print(f"final checksum {model(windows[:1, :-1].to(device)).double().sum():.9f}")
if dist.is_initialized():
    dist.destroy_process_group()
