"""A small Llama on the bytes of the King James Bible."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache

import torch
from pydantic import JsonValue

from benchmarks.convergence.joint_stream import JointStream
from benchmarks.harness.model_measures import held_out_loss
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.learn.text import Text, TextStream, open_text
from p2pdiloco.models.presets import build_model
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.spec import DataSpec, ModelSpec, RunSpec

LENGTH = 64
WINDOWS_PER_BLOCK = 16

DENSE: dict[str, JsonValue] = {
    "vocab_size": 256,
    "hidden_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "tie_word_embeddings": True,
    "model_type": "llama",
    "intermediate_size": 192,
}


@dataclass(frozen=True)
class TextWorkload:
    config: dict[str, JsonValue]

    def draft(self, seed: int) -> RunSpec:
        model, data = ModelSpec(config=self.config), DataSpec(sequence_length=LENGTH)
        return RunSpec(name="tasks", seed=seed, model=model, data=data)

    def model(self, spec: RunSpec) -> torch.nn.Module:
        return build_model(spec.model, spec.seed, LENGTH)

    def trainer(self, model: torch.nn.Module, spec: RunSpec, names: Sequence[str]) -> InnerLoop:
        stream = JointStream([TextStream(_bible(), LENGTH, spec.seed, name) for name in names])
        return InnerLoop(model, stream, spec.inner, fragments_of(spec))

    def score(self, model: torch.nn.Module) -> dict[str, float]:
        return {"loss": held_out_loss(model, _bible(), LENGTH, WINDOWS_PER_BLOCK)}


@cache
def _bible() -> Text:
    return open_text(DataSpec())
