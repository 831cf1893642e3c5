"""The table [genesis], which `bootstrap` writes: the initial weights, files and memory needs."""

import math
from typing import Annotated, Self

from pydantic import Field, model_validator

from p2pdiloco.spec.section import ModelConfig, Section
from p2pdiloco.spec.task import KnownTaskName

Digest = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]

CODE_FILE = "task/code.py"
"""The name under which a manifest lists the file of `rl.code`."""

HUB_WEIGHTS_FILE = "model/hub-weights.json"
"""The name under which a manifest lists `HubWeights`."""


class TensorLayout(Section):
    """The name and shape of one tensor that the run merges.

    Every node derives the same fragments from the list of these layouts.
    """

    name: str = Field(min_length=1, max_length=256)
    shape: tuple[Annotated[int, Field(ge=1)], ...] = Field(max_length=8)
    is_embedding: bool = False
    is_buffer: bool = Field(default=False, exclude_if=lambda is_buffer: not is_buffer)
    """Whether the tensor has no gradient. A merge then averages its values directly.

    It is signed only if true, because the list of tensors is most of a large spec.
    """


class RunFile(Section):
    """A file that belongs to the run. A node can download it from any peer that has it."""

    name: str = Field(
        pattern=r"^(base|model|tokenizer|data|task)(/[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}){1,2}$"
    )
    """The file's path in a peer's folder of run files. `spec/files.py` describes that folder."""
    num_bytes: int = Field(ge=1, le=1 << 40)
    sha256: Digest


class HubSource(Section):
    """The repository on the Hugging Face hub that has the files of `base/`."""

    repository: str = Field(pattern=r"^[\w.-]{1,96}(/[\w.-]{1,96})?$")
    revision: str = Field(pattern=r"^[\w.-]{1,96}$")


class BaseFiles(Section):
    """The files of the frozen base under an adapter, and where the hub has them, if it does."""

    files: tuple[RunFile, ...] = ()
    hub: HubSource | None = None


class HubWeights(Section):
    """The checkpoint on the hub from which a run without an adapter took its initial weights.

    Peers do not have to keep the checkpoint's files.
    """

    source: HubSource
    files: tuple[RunFile, ...]
    """The checkpoint's files, under the names that they would have in `base/`."""


class Cost(Section):
    """A formula for the memory of a pass, in bytes.

    It adds a fixed part, a part for each token, and a part for each pair of tokens in the same row.
    The last part comes from attention.
    """

    fixed: int = Field(ge=0)
    per_token: int = Field(ge=0)
    per_pair: int = Field(ge=0)

    def of(self, num_tokens: int, row_tokens: int) -> int:
        """Returns the bytes for a pass of `num_tokens` tokens, in rows of length `row_tokens`."""
        return self.fixed + num_tokens * (self.per_token + row_tokens * self.per_pair)


class PassMemory(Section):
    """The memory that a model's layers need for one forward and backward pass.

    The owner measures it in 16 bits and in float32, each with and without fused attention.
    """

    is_half: bool
    """Whether this measurement is for 16 bits rather than float32."""
    is_fused: bool
    """Whether this measurement is for fused attention."""
    kept: Cost
    """The activations that stay in memory while the loss is computed."""
    peak: Cost
    """The most memory that the layers use at any time of the pass."""
    checkpointed_kept: Cost
    """The value of `kept` with gradient checkpointing."""
    checkpointed_peak: Cost
    """The value of `peak` with gradient checkpointing."""
    padding_tokens: int = Field(ge=0)
    """The extra tokens that a row may cost, because some layers pad it to whole chunks."""


class TowerMemory(Section):
    """The memory that the tower needs. The tower is the frozen part that encodes pictures."""

    num_parameters: int = Field(ge=0)
    """The tower's parameters. `Footprint.num_frozen_parameters` includes them."""
    fused_pass_bytes: int = Field(ge=0)
    """The peak memory for encoding the largest picture, in float32 and with fused attention."""
    unfused_pass_bytes: int = Field(ge=0)
    """The peak memory for encoding that picture without fused attention."""


class Footprint(Section):
    """A learner's memory as the owner measured it, so that a node can plan without the model."""

    num_frozen_parameters: int = Field(ge=0)
    num_quantizable_parameters: int = Field(ge=0)
    """The frozen parameters of linear layers, which can be held in 4 bits."""
    activation_bytes_per_token: int = Field(ge=1)
    """The memory of one token's activations in float32, including its logits."""
    checkpointed_bytes_per_token: int = Field(ge=1)
    """The value of `activation_bytes_per_token` with gradient checkpointing."""
    example_tokens_max: int = Field(ge=1)
    base_is_4bit: bool = False
    """Whether the checkpoint is stored in 4 bits. Holding it in 4 bits then loses no accuracy."""
    num_expert_parameters: int = Field(default=0, ge=0)
    """The frozen parameters of experts that can be held in 4 bits."""
    passes: tuple[PassMemory, ...] = ()
    """The measured passes, which a plan uses instead of the two numbers of bytes per token. Image
    classifiers and RL runs have none, and neither has a model whose measurement failed."""
    tower: TowerMemory | None = None
    """The memory of the tower, or None unless the run trains on pictures."""


class Manifest(Section):
    """Describes what a node needs besides the trained weights: the task, files and memory."""

    task: KnownTaskName
    files: tuple[RunFile, ...] = ()
    footprint: Footprint | None = None
    """The memory that a learner needs, or None if the members train with their own scripts."""
    hub: HubSource | None = None
    versions: dict[str, str] = Field(default_factory=dict)
    """The owner's versions of p2pdiloco and its libraries, for messages about a mismatch."""
    end_tokens: tuple[int, ...] = ()
    """The tokens that end an answer in an RL run."""


class Predecessor(Section):
    """Describes the model of an earlier run, from which a run goes on.

    The run counts its versions from 0 again, but its tokens from those of that model.
    """

    tokens: int = Field(ge=0, lt=1 << 62)
    """The tokens that were merged into every fragment of the model."""
    num_merges: int = Field(ge=0)
    epoch: int = Field(ge=0)
    """The number of the owner's last rollback in the earlier run."""
    blocks_read: tuple[Annotated[int, Field(ge=0, lt=1 << 53)], ...] = Field(max_length=2048)
    """The blocks of the data that were read, in the form of `protocol.spans.flattened`."""
    base_digests: tuple[Digest, ...]
    """The digest of each fragment's state before any training, with which results are compared."""


class GenesisSpec(Section):
    """Describes the initial weights, from which every member starts.

    `p2pdiloco bootstrap` writes this table. A draft must not contain it.
    """

    num_parameters: int = Field(ge=1)
    tensors: tuple[TensorLayout, ...] = Field(min_length=1)
    """The layout of each merged tensor, so that a daemon needs no model code to follow the run."""
    config: ModelConfig | None = None
    """The config of the initial checkpoint, so that only the owner needs the checkpoint itself."""
    state_digests: tuple[Digest, ...]
    """The digest of each fragment's version 0, in fragment order."""
    manifest: Manifest
    epoch_tokens: int | None = Field(default=None, ge=1)
    """The tokens that learners count in one pass over the training data, where that is known."""
    continues: Predecessor | None = None
    """The earlier run's model that these weights are, or None if the training begins with them."""
    membership_id: str | None = Field(default=None, pattern=r"^[0-9a-f]{32}$")
    """The membership whose invites, certificates and revocations hold in this run. Without one, the
    membership has the run's id."""
    generation: int = Field(default=0, ge=0, lt=2**31)
    """The number of the membership's earlier runs."""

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

    @model_validator(mode="after")
    def _successor_names_membership(self) -> Self:
        if self.generation and self.membership_id is None:
            raise ValueError("a run whose generation is above 0 must name a membership_id")
        return self
