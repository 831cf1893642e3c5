"""The table [genesis], which `bootstrap` writes: the initial weights, files and memory needs."""

import math
from typing import Annotated, Self

from pydantic import Field, model_validator

from p2pdiloco.spec.section import ModelConfig, Section, added
from p2pdiloco.spec.task import KnownTaskName

Digest = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]

CODE_FILE = "task/code.py"
"""The name under which a manifest lists the file of `rl.code`."""

HUB_WEIGHTS_FILE = "model/hub-weights.json"
"""The name under which a manifest lists `HubWeights`. Older nodes ignore it, as it is only a file.
"""


class TensorLayout(Section):
    """A trained tensor of the model: with all of them every node can tell the fragments apart."""

    name: str = Field(min_length=1, max_length=256)
    shape: tuple[Annotated[int, Field(ge=1)], ...] = Field(max_length=8)
    is_embedding: bool = False
    is_buffer: bool = added(False)
    """It has no gradient, and is averaged as it is."""


class RunFile(Section):
    """A file that the run carries; any peer that has it serves it."""

    name: str = Field(
        pattern=r"^(base|model|tokenizer|data|task)(/[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}){1,2}$"
    )
    """Its path in a peer's folder of run files; `p2pdiloco.spec.files` has the layout."""
    num_bytes: int = Field(ge=1, le=1 << 40)
    sha256: Digest


class HubSource(Section):
    """The repository on the Hugging Face hub that has the files of `base/`."""

    repository: str = Field(pattern=r"^[\w.-]{1,96}(/[\w.-]{1,96})?$")
    revision: str = Field(pattern=r"^[\w.-]{1,96}$")


class HubWeights(Section):
    """The files on the hub that a run without an adapter began with. Peers need not have them."""

    source: HubSource
    files: tuple[RunFile, ...]
    """Under the names that they would have in `base/`."""


class Cost(Section):
    """Bytes for a pass, for each of its tokens, and for each pair of tokens in a row."""

    fixed: int = Field(ge=0)
    per_token: int = Field(ge=0)
    per_pair: int = Field(ge=0)

    def of(self, num_tokens: int, row_tokens: int) -> int:
        """Returns the bytes for a pass of `num_tokens` tokens, in rows of length `row_tokens`."""
        return self.fixed + num_tokens * (self.per_token + row_tokens * self.per_pair)


class PassMemory(Section):
    """What a model's layers take in 16 bits or in float32, with fused attention or without."""

    is_half: bool
    is_fused: bool
    kept: Cost
    """While the loss is computed."""
    peak: Cost
    checkpointed_kept: Cost
    checkpointed_peak: Cost
    padding_tokens: int = Field(ge=0)
    """A row may cost as much as so many more tokens, where layers compute in whole chunks."""


class TowerMemory(Section):
    """What the frozen encoder of pictures takes."""

    num_parameters: int = Field(ge=0)
    """They are among the footprint's frozen parameters."""
    fused_pass_bytes: int = Field(ge=0)
    """The peak for the largest picture, in float32 and with fused attention."""
    unfused_pass_bytes: int = Field(ge=0)


class Footprint(Section):
    """A learner's memory as the owner measured it, so that a node can plan without the model."""

    num_frozen_parameters: int = Field(ge=0)
    num_quantizable_parameters: int = Field(ge=0)
    """The frozen parameters of linear layers, which can be held in 4 bits."""
    activation_bytes_per_token: int = Field(ge=1)
    """In float32, logits included."""
    checkpointed_bytes_per_token: int = Field(ge=1)
    """The same with gradient checkpointing."""
    example_tokens_max: int = Field(ge=1)
    base_is_4bit: bool = added(False)
    """The checkpoint is a 4-bit base, so a node loses nothing by holding it that way."""
    num_expert_parameters: int = added(0, ge=0)
    """The frozen parameters of experts that can be held in 4 bits."""
    passes: tuple[PassMemory, ...] = added(())
    """They replace the bytes per token. Runs of images, of RL or before protocol 9 have none."""
    tower: TowerMemory | None = added(None)
    """Only a run with pictures has one."""


class Manifest(Section):
    """All that a node needs beside the trained weights."""

    task: KnownTaskName
    files: tuple[RunFile, ...]
    footprint: Footprint | None
    """None where the learners are the members' scripts."""
    hub: HubSource | None = None
    versions: dict[str, str]
    """The owner's versions of p2pdiloco and its libraries, for messages about a mismatch."""
    end_tokens: tuple[int, ...] | None = added(None)
    """The tokens that end an answer in an RL run. None in other runs, and before protocol 5."""
    has_default_system: bool = added(False)
    """Whether the chat template adds a system message to the prompts of an RL run."""


class GenesisSpec(Section):
    """The weights everybody starts from; written by `p2pdiloco bootstrap`, never by hand."""

    num_parameters: int = Field(ge=1)
    tensors: tuple[TensorLayout, ...] = Field(min_length=1)
    """Their layout, so that a daemon needs no model code to follow the run."""
    config: ModelConfig | None = None
    """The config of the initial checkpoint, so that only the owner needs the checkpoint itself."""
    state_digests: tuple[Digest, ...]
    """The digest of each fragment's version 0, in fragment order."""
    manifest: Manifest | None = added(None)
    """None in a run of protocol 1, whose nodes find text and tokenizer by themselves."""
    epoch_tokens: int | None = added(None, ge=1)
    """The tokens that learners count in one pass over the training data, where that is known."""

    @property
    def tensor_names(self) -> list[str]:
        return [tensor.name for tensor in self.tensors]

    @property
    def has_buffers(self) -> bool:
        return any(tensor.is_buffer for tensor in self.tensors)

    @model_validator(mode="after")
    def _counts_agree(self) -> Self:
        counted = sum(math.prod(tensor.shape) for tensor in self.tensors)
        if counted != self.num_parameters:
            raise ValueError(f"num_parameters must be {counted}, got {self.num_parameters}")
        return self
