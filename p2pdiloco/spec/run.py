"""The run spec: what a run trains and how, as its owner decides it.

`toml.py` reads it from TOML; `signed.py` is what travels. Without genesis weights it is a
draft, with them a run.
"""

import math
from typing import Annotated, Literal, Self
from unicodedata import normalize

from pydantic import AfterValidator, Field, model_validator

from p2pdiloco import registry
from p2pdiloco.protocol.wire import FRAGMENTS_MAX, PROTOCOL_VERSION
from p2pdiloco.spec.genesis import (
    CODE_FILE,
    Footprint,
    GenesisSpec,
    Manifest,
    RunFile,
)
from p2pdiloco.spec.rl import RlSpec
from p2pdiloco.spec.section import ModelConfig, Section, added

TRAJECTORY_TOKENS_MAX = 1 << 16
"""A packed trajectory, up to 12 bytes per token, must fit one message of 1 MiB."""

MANIFEST_PROTOCOL_VERSION = 2
"""A run with a manifest asks for it, so that older nodes tell their owners to update."""

ADAPTIVE_PROTOCOL_VERSION = 3
"""The same for a run with sparse payloads, adaptive rounds, kept steps or Muon."""

ORDERS_PROTOCOL_VERSION = 4
"""The same for a run with admission, robust merges or an end. Only it takes the owner's orders."""

POLICY_PROTOCOL_VERSION = 5
"""The same for an rl run that knows end tokens, or has an adapter or a task of its own."""

STEERING_PROTOCOL_VERSION = 6
"""The same for a run whose rates decay towards its end, or that scales its settings."""

CLASSES_MAX = 10_000
"""Every node downloads at least one held-out image of each class before its first step."""

IMAGE_SIZE_MAX = 1024
"""In pixels. An image of this size takes up to 3 MB of a shard."""

IMAGE_KEYS = ("image_column", "label_column", "classes", "image_size", "augment")
"""The keys of [data] that only the task vision reads."""
TEXT_KEYS = (
    *("text_column", "messages_column", "prompt_column", "completion_column", "encoding"),
    *("tokenizer", "chat_template", "sequence_length", "long_rows"),
)
"""The keys of [data] that it does not read."""

Share = Annotated[float, Field(ge=0, lt=1)]
Preset = Literal["tiny", "small", "tiny-moe", "tiny-vit", "tiny-resnet"]
VISION_PRESETS: tuple[Preset, ...] = ("tiny-vit", "tiny-resnet")
Augmentation = Literal["none", "shift", "shift-and-flip"]


_ClassName = Annotated[
    str, Field(min_length=1), AfterValidator(lambda name: normalize("NFC", name))
]


class ModelSpec(Section):
    """Which model: exactly one of a preset, a transformers config, a checkpoint to start from."""

    preset: Preset | None = None
    """Llamas over 256 byte tokens. `tiny`: 128 wide, 5 layers, 4 heads, 1.02 M parameters; `small`:
    384 wide, 6 layers, 6 heads, 10.7 M parameters. `tiny-moe` is a mixture of experts as wide as
    `tiny` (docs/experts.md). `tiny-vit` and `tiny-resnet` classify images (docs/vision.md)."""
    config: ModelConfig | None = None
    """The content of a transformers config.json, with its `model_type`."""
    checkpoint: str | None = None
    """A directory in Hugging Face format, or a name on the hub: the pretrained model."""
    module: str | None = added(None)
    """In place of those, the first weights of a model that each member builds and trains in a
    script of its own; `p2pdiloco.new_run` writes the file (docs/attach.md)."""

    @model_validator(mode="after")
    def _exactly_one(self) -> Self:
        given = [name for name, value in self if value is not None]
        if len(given) != 1:
            got = " and ".join(given) or "none"
            raise ValueError(f"set exactly one of preset, config, checkpoint; got {got}")
        if self.config is not None and not isinstance(self.config.get("model_type"), str):
            raise ValueError('a config needs its model_type, for example model_type = "llama"')
        return self


class AdapterSpec(Section):
    """LoRA (arXiv 2106.09685): the checkpoint is frozen; only the adapter is trained and sent."""

    kind: Literal["lora"] = "lora"
    rank: int = Field(default=8, ge=1, le=1024)
    """What a merge sends grows in proportion to it."""
    alpha: float = Field(default=16.0, gt=0)
    """The adapter's output is scaled by alpha / rank."""
    dropout: Share = 0.0
    targets: tuple[str, ...] = ()
    """Names of the layers to adapt, such as "q_proj". Left out: all linear layers but the head."""
    freeze_a: bool = False
    """Train only the B matrices, whose mean is exact: for many members, or unlike data."""


class DataSpec(Section):
    """Which data. Every node draws its own deterministic stream from it."""

    source: Literal["kjv", "files", "datasets", "own"] = "kjv"
    """`kjv`: the King James Bible, which ships in a package; `files`: `paths`, and `datasets`:
    `dataset`, both sent to every member; `own`: each member trains on what it names with
    `join --data`, which never leaves its machine."""
    paths: tuple[str, ...] = ()
    """Files, folders or glob patterns, relative to this file. With source = "own" they are a sample
    that is checked and not sent."""
    dataset: str | None = None
    """A name on the hub or a local directory, for source = "datasets"."""
    dataset_config: str | None = None
    """Which configuration of the dataset, where it has several."""
    split: str = "train"
    text_column: str = "text"
    """The column of a table that holds documents."""
    messages_column: str | None = added(None)
    """The column that holds conversations, where its name is not a usual one."""
    prompt_column: str | None = added(None)
    """With completion_column: the columns of question and answer, where they are not recognized."""
    completion_column: str | None = added(None)
    encoding: str | None = added(None)
    """The encoding of files that are not UTF-8 and have no byte order mark, such as "cp1252"."""
    tokenizer: str = "bytes"
    """A Hugging Face tokenizer, as a directory or a hub name, or `bytes`: one token per byte. Left
    out, a checkpoint's own."""
    chat_template: str | None = added(None)
    """A Jinja file, for a tokenizer that has no chat template or in place of its own."""
    sequence_length: int = Field(default=128, ge=8, le=1 << 20)
    """Tokens per sequence of text; the maximum length of a conversation or an rl trajectory."""
    long_rows: Literal["truncate", "skip"] = added("truncate")
    """What becomes of a conversation that is longer."""
    image_column: str | None = added(None)
    """The column of a table that holds images, where it has several."""
    label_column: str | None = added(None)
    """The column that holds their classes, where it is not recognized."""
    classes: tuple[_ClassName, ...] = added((), max_length=CLASSES_MAX)
    """The classes, in the order of the model's outputs. Left out, they are those of the data. With
    source = "own", name them if the sample lacks some."""
    image_size: int | None = added(None, ge=4, le=IMAGE_SIZE_MAX)
    """The side of the square, in pixels, to which a new model's images are scaled. Left out, it
    follows from the images and is at most 64. A checkpoint brings its own."""
    augment: Augmentation = added("none")
    """`shift`: move each training image at random by up to an eighth of its side;
    `shift-and-flip`: also mirror half of them, which suits photos but not digits or letters."""

    @model_validator(mode="after")
    def _source_has_what_it_needs(self) -> Self:
        if self.source != "own" and (self.source == "files") != bool(self.paths):
            raise ValueError('paths and source = "files" belong together: set both or neither')
        if (self.source == "datasets") != (self.dataset is not None):
            raise ValueError('dataset and source = "datasets" belong together: set both or neither')
        if (self.prompt_column is None) != (self.completion_column is None):
            raise ValueError("prompt_column and completion_column belong together: set both")
        if len(set(self.classes)) < len(self.classes) or len(self.classes) == 1:
            raise ValueError("classes must name two or more classes, each once")
        return self


class InnerSpec(Section):
    """The inner optimizer, as every learner runs it between merges."""

    optimizer: Literal["adamw", "muon"] = added("adamw")
    """`muon`: Muon for the hidden matrices and AdamW for the rest. It learns more per step, but its
    step is slow for wide models with small batches."""
    muon_learning_rate: float = added(0.01, gt=0, le=1)
    """Muon's peak; it follows the same schedule."""
    muon_momentum: Share = added(0.8)
    learning_rate: float = Field(default=3e-3, gt=0, le=1)
    """AdamW's peak, reached after the warm-up."""
    betas: tuple[Share, Share] = (0.9, 0.95)
    """Decay of Adam's first and second moment."""
    weight_decay: float = Field(default=0.1, ge=0, le=1)
    """Decoupled from the gradient; matrices only."""
    warmup_steps: int = Field(default=20, ge=0)
    """Steps of linear warm-up. With sync.adaptive they are the run's, otherwise each node's own."""
    schedule: Literal["constant", "cosine", "linear"] = "constant"
    """What comes after the warm-up. `linear` falls to zero at the run's end, also an amended one,
    and is constant in a run without an end."""
    decay_steps: int = Field(default=4000, ge=1)
    """Steps after which `cosine` has come down to a tenth of the learning rate, and stays."""
    batch_size: int = Field(default=4, ge=1, le=1 << 16)
    """Sequences, conversations or images per step and node, in as many micro-batches as needed."""
    autoscale: bool = added(False)
    """Whether batch_size and the learning rates are those of one machine alone, and are scaled up,
    with the outer step, to suit the period and the number of members. It needs sync.adaptive, and
    has no effect on rl, scripts and paced runs."""
    clip_norm: float = Field(default=1.0, gt=0)
    """Gradients are scaled down to this norm."""

    @model_validator(mode="after")
    def _decay_after_warmup(self) -> Self:
        if self.schedule == "cosine" and self.decay_steps <= self.warmup_steps:
            raise ValueError(
                f"decay_steps must be larger than warmup_steps = {self.warmup_steps}, "
                f"got {self.decay_steps}"
            )
        return self


class OuterSpec(Section):
    """The outer optimizer, SGD with Nesterov momentum, as every replica applies it to a merge."""

    learning_rate: float = Field(default=0.5, gt=0, le=10)
    momentum: Share = 0.3
    """0 merges by plain steps."""


class SyncSpec(Section):
    """When and how learners are merged (Decoupled DiLoCo; the symbols are the paper's)."""

    strategy: Literal["quorum", "gossip", "factored", "diloco"] = "quorum"
    """`quorum`: a rotating synchronizer merges the contributions of a quorum of learners; `gossip`:
    every node mixes its parameters with partners (`mix`) and takes its own outer step; `factored`:
    gossip in which learners also wait for a quorum of outer gradients, plus the grace window;
    `diloco`: the baseline, in which all learners block and merge at once."""
    adaptive: bool = added(False)
    """Except in rl and diloco: H, tau, the grace window and the density follow the measured links
    and step times. inner_steps and overlap_steps are then minimums."""
    inner_steps: int = Field(default=12, ge=1, le=1_000_000)
    """H: inner steps of the median learner between two merges of the same fragment."""
    num_fragments: int = Field(default=6, ge=1, le=FRAGMENTS_MAX)
    """P: fragments of the model, merged one after the other, one every H/P steps."""
    overlap_steps: int = Field(default=2, ge=1)
    """tau: inner steps behind which one merge may hide; also the most rounds in flight."""
    quorum: int = Field(default=1, ge=1)
    """K: contributions needed to close a round. For factored: outer gradients, including the node's
    own, after which a learner waits only for the grace window."""
    grace_factor: float = Field(default=0.8, gt=0, lt=1)
    """gamma: the part of the measured slack that a round may wait for more than the quorum."""
    merge: registry.MergeRuleName = "rda"
    """`rda`: average radius and direction apart; `mean`: plain average (embeddings always);
    `senders`: average each coordinate over those who sent it, for the codec `sparse`."""
    wire: registry.CodecName = "int8"
    """The codec of outer gradients, applied before zstd."""
    density: float = added(1 / 32, ge=1 / 256, le=1 / 4)
    """For the codec `sparse`: the share of the values that a contribution carries, from 0.004 to
    0.25. With adaptive, each member raises or lowers it to suit its uplink."""
    error_decay: float = added(0.95, ge=0, le=1)
    """For the codec `sparse`: the share of the unsent rest that enters the next contribution."""
    error_lookahead: float = added(0.0, ge=0, le=1)
    """For quorum with the codec `sparse`: the share of that rest which stays in the learner's
    weights, so that it is not learnt a second time. It is 0 in SparseLoCo."""
    keep_in_flight: float = added(0.0, ge=0, le=1)
    """For quorum: the share that a learner keeps of what it learns while a merge is under way.
    0 overwrites it, as in the paper."""
    term_merges: int = Field(default=4, ge=1, le=10_000)
    """Merges after which the synchronizers rotate."""
    mix: Literal["GlobalM1", "GlobalM1LocalM2", "pairwise", "hypercube", "exponential", "ring"] = (
        "hypercube"
    )
    """For gossip and factored: the partners with which a node mixes parameters while it trains.
    `GlobalM1`: all, in groups of up to 16; `GlobalM1LocalM2`: the same, and learners then wait for
    a group's outer gradients; `pairwise`: one, at random in each round; `hypercube`: one, in
    rotation; `exponential`: two, in rotation; `ring`: always the same two."""
    gossip_below_quorum: bool = False
    """For quorum: whether nodes that are fewer than the quorum mix their learners' values by gossip
    until more are back. Nothing is merged meanwhile, and no token is lost."""
    mix_group: int = Field(default=2, ge=2, le=64)
    """For GlobalM1LocalM2: members of a group, drawn anew in each round."""
    mix2_tensors: Literal["all", "ends"] = "all"
    """For GlobalM1LocalM2 and factored: of which tensors the outer gradients are waited for.
    `ends`: embedding, head and the two shallowest layers, which the paper found to suffice."""
    mix_wire: registry.CodecName = "int8"
    """For gossip and factored: the codec of parameters, or of their change since the last mix."""
    pacing: Literal[
        "fixed", "tokens", "load", "pressure-gate", "workload-aware", "calibrated", "random"
    ] = "fixed"
    """When a merge starts within the slack: `fixed` at once; `calibrated` when it is measured to
    disturb a machine's other work least; `tokens`, `load`, `pressure-gate` and `workload-aware` as
    published; `random` as a baseline."""
    pacing_tokens: int = Field(default=1_000_000, ge=1)
    """For pacing `tokens`: tokens after which a learner stops asking to defer the merge."""
    slack_steps: int = Field(default=0, ge=0)
    """Inner steps by which a merge may be put off where pacing is not fixed. A period then has
    between inner_steps - slack_steps and inner_steps + slack_steps, and inner_steps on average."""

    @property
    def gossips(self) -> bool:
        """Whether each node holds a state of its own, and there is no synchronizer."""
        return self.strategy in ("gossip", "factored")

    @model_validator(mode="after")
    def _strategy_fits(self) -> Self:
        if self.strategy == "diloco" and self.num_fragments != 1:
            raise ValueError(
                f"num_fragments must be 1 for diloco, which merges the whole model at once, "
                f"got {self.num_fragments}"
            )
        if self.strategy == "factored" and self.mix == "GlobalM1LocalM2":
            raise ValueError(
                "mix must name one mix for factored, whose other is of the quorum, got "
                "GlobalM1LocalM2; GlobalM1 is its first half"
            )
        if self.strategy != "quorum" and self.pacing != "fixed":
            raise ValueError(
                f"pacing must be fixed for {self.strategy}, got {self.pacing}; quorum can be paced"
            )
        return self

    @model_validator(mode="after")
    def _periods_fit(self) -> Self:
        if self.slack_steps >= self.inner_steps:
            raise ValueError(
                f"slack_steps must be smaller than inner_steps = {self.inner_steps}, "
                f"got {self.slack_steps}"
            )
        if (self.pacing == "fixed") != (self.slack_steps == 0):
            raise ValueError(
                f"slack_steps must be {'0' if self.pacing == 'fixed' else 'above 0'} for pacing "
                f"{self.pacing}, got {self.slack_steps}"
            )
        if self.num_fragments > self.inner_steps:
            raise ValueError(
                f"num_fragments must be at most inner_steps = {self.inner_steps} (one fragment is "
                f"launched every inner_steps/num_fragments steps), got {self.num_fragments}"
            )
        if self.overlap_steps >= self.inner_steps:
            raise ValueError(
                f"overlap_steps must be smaller than inner_steps = {self.inner_steps}, "
                f"got {self.overlap_steps}"
            )
        return self


class LimitsSpec(Section):
    """Bounds that all nodes of a run must share."""

    max_contributors: int = Field(default=64, ge=1, le=64)
    """Contributions that one merge admits; they are listed in its record, whose size is bounded.
    With sync.adaptive, more members than this are merged in two stages."""
    max_step_tokens: int | None = added(None, ge=1, le=1 << 24)
    """The tokens that count of one step of an attached script, and so the most weight that a
    member can claim. Left out, it is inner.batch_size times data.sequence_length."""


class SecuritySpec(Section):
    """What the run defends itself against; see docs/security.md."""

    members_only: bool = False
    """Peers serve only those who show a certificate made from an invite."""
    robust: bool = False
    """Contributions are bounded and screened, counts are signed, and merges are audited."""


class EndSpec(Section):
    """When the run ends. Without either key it goes on until `p2pdiloco finish`."""

    tokens: int | None = Field(default=None, ge=1, lt=1 << 62)
    """Merged tokens of all members together. In the task vision an image counts as one token."""
    epochs: float | None = Field(default=None, gt=0, le=1e6)
    """The same in multiples of the run's training data."""

    @model_validator(mode="after")
    def _at_most_one(self) -> Self:
        if self.tokens and self.epochs:
            raise ValueError("set either tokens or epochs, not both")
        return self


class RunSpec(Section):
    """The whole spec. Without `genesis` it is a draft, with it a run."""

    name: str = Field(pattern=r"^[a-z0-9][a-z0-9-]{0,62}$")
    """Lower-case letters, digits and dashes; also names the directory of a node."""
    seed: int = Field(default=0, ge=0, lt=1 << 32)
    """Seeds the initial weights and every node's data order."""
    protocol_version: int = Field(default=PROTOCOL_VERSION, ge=1)
    task: registry.DataTaskName | None = added(None)
    """`text`: predict every token of documents; `chat`: predict the answers of conversations;
    `vision`: classify images. Left out, it is text or chat, as the data suggests."""
    model: ModelSpec = ModelSpec(preset="tiny")
    adapter: AdapterSpec | None = added(None)
    data: DataSpec = DataSpec()
    inner: InnerSpec = InnerSpec()
    outer: OuterSpec = OuterSpec()
    sync: SyncSpec = SyncSpec()
    rl: RlSpec | None = None
    limits: LimitsSpec = LimitsSpec()
    security: SecuritySpec = added(SecuritySpec())
    end: EndSpec = added(EndSpec())
    genesis: GenesisSpec | None = None

    @model_validator(mode="after")
    def _sections_agree(self) -> Self:
        if self.sync.quorum > self.limits.max_contributors:
            raise ValueError(
                f"sync.quorum must be at most limits.max_contributors = "
                f"{self.limits.max_contributors}, got {self.sync.quorum}"
            )
        if self.genesis and len(self.genesis.state_digests) != self.sync.num_fragments:
            raise ValueError(
                f"genesis.state_digests must name {self.sync.num_fragments} fragments, "
                f"got {len(self.genesis.state_digests)}"
            )
        if self.security.robust and self.sync.gossips:
            raise ValueError(
                f"security.robust needs a synchronizer, which {self.sync.strategy} does not have; "
                "leave out the key"
            )
        if self.genesis and self.genesis.has_buffers and self.sync.gossips:
            raise ValueError(
                f"sync.strategy {self.sync.strategy} cannot merge buffers, such as the statistics "
                "of batch normalization; choose quorum"
            )
        if self.adapter and self.model.checkpoint is None:
            raise ValueError("an adapter needs model.checkpoint, the pretrained model to adapt")
        return self

    @model_validator(mode="after")
    def _rl_fits(self) -> Self:
        if self.rl is None:
            return self
        if self.task or self.data.source == "own":
            raise ValueError('rl cannot be combined with task or data.source = "own"')
        if self.sync.strategy != "quorum":
            raise ValueError(f"rl needs sync.strategy quorum, got {self.sync.strategy}")
        if self.sync.num_fragments != 1:
            raise ValueError(
                "rl needs sync.num_fragments 1, because a step is rolled out with one version of "
                f"the whole model, got {self.sync.num_fragments}"
            )
        if self.sync.pacing != "fixed" or self.sync.gossip_below_quorum:
            raise ValueError("rl needs sync.pacing fixed and no sync.gossip_below_quorum")
        if self.data.sequence_length > TRAJECTORY_TOKENS_MAX:
            raise ValueError(
                f"rl needs data.sequence_length, of a whole trajectory, to be at most "
                f"{TRAJECTORY_TOKENS_MAX}, got {self.data.sequence_length}"
            )
        if self.rl.answer_tokens_max >= self.data.sequence_length:
            raise ValueError(
                f"rl.answer_tokens_max must be smaller than data.sequence_length = "
                f"{self.data.sequence_length}, which a whole trajectory may have, "
                f"got {self.rl.answer_tokens_max}"
            )
        return self

    @model_validator(mode="after")
    def _code_is_listed(self) -> Self:
        if self.genesis and len(self._code_files()) != bool(self.rl and self.rl.code):
            raise ValueError(f"a manifest lists {CODE_FILE} once with rl.code, and never without")
        return self

    def _code_files(self) -> list[RunFile]:
        files = self.manifest.files if self.manifest else ()
        return [file for file in files if file.name == CODE_FILE]

    @model_validator(mode="after")
    def _vision_fits(self) -> Self:
        preset, is_vision = self.model.preset, self.data_format == "images"
        if preset in VISION_PRESETS and not is_vision:
            raise ValueError(f'model.preset {preset} classifies images; set task = "vision"')
        if preset and preset not in VISION_PRESETS and is_vision:
            raise ValueError(
                f"model.preset {preset} is a language model; the task vision takes "
                f"{' or '.join(VISION_PRESETS)}"
            )
        for key in TEXT_KEYS if is_vision else IMAGE_KEYS:
            if getattr(self.data, key) != DataSpec.model_fields[key].default:
                whose = "text and chats, not for" if is_vision else "images, and needs"
                raise ValueError(f'data.{key} is for {whose} task = "vision"; remove the key')
        if is_vision and not (self.data.paths or self.data.dataset):
            raise ValueError(
                "the task vision needs images: name a folder with one folder per class in "
                "data.paths, or a dataset in data.dataset"
            )
        if self.data.image_size and self.model.checkpoint:
            raise ValueError("data.image_size is for a new model; a checkpoint brings its own size")
        return self

    @model_validator(mode="after")
    def _epochs_are_known(self) -> Self:
        if self.end.epochs and (self.rl or self.data.source == "own"):
            why = "an rl run has no data" if self.rl else "the size of the members' data is unknown"
            raise ValueError(f"end.epochs cannot be counted, because {why}; set end.tokens instead")
        return self

    @property
    def architecture(self) -> ModelSpec:
        """What a node builds to train or export: never a checkpoint, whose weights are genesis."""
        config = self.genesis.config if self.genesis else None
        return ModelSpec(config=config) if config is not None else self.model

    @property
    def manifest(self) -> Manifest | None:
        """None in a draft, and in a run of protocol 1."""
        return self.genesis.manifest if self.genesis else None

    @property
    def code_digest(self) -> str | None:
        """The SHA-256 of rl.code, to which members agree. None in a draft, and without code."""
        return next((file.sha256 for file in self._code_files()), None)

    @property
    def footprint(self) -> Footprint | None:
        return self.manifest.footprint if self.manifest else None

    @property
    def needs_manifest(self) -> bool:
        """Whether the draft asks for more than what every node of protocol 1 has by itself."""
        built_in = DataSpec(sequence_length=self.data.sequence_length)
        asks_more = self.task or self.model.checkpoint
        asks_more_of_rl = self.rl and (self.rl.format or self.rl.code)
        return bool(asks_more or asks_more_of_rl) or dict(self.data) != dict(built_in)

    @property
    def task_name(self) -> registry.TaskName:
        """What the run learns."""
        if self.rl:
            return "rl"
        if self.model.module:
            return "script"
        return self.manifest.task if self.manifest else self.task or "text"

    @property
    def data_format(self) -> registry.DataFormat | None:
        """What the task's shards hold. None where a node reads no data."""
        return registry.TASKS[self.task_name].data_format

    @property
    def directions_agree(self) -> bool:
        """Whether honest contributions point the same way, so that screening may compare them. A
        classifier that has fitted its data follows the few images that it still gets wrong."""
        return self.data.source != "own" and self.data_format != "images"

    @property
    def needs_protocol_3(self) -> bool:
        """Whether the draft uses something that protocol 2 does not have."""
        sync = self.sync
        is_sparse = "sparse" in (sync.wire, sync.mix_wire) or sync.merge == "senders"
        uses_muon = self.inner.optimizer == "muon"
        return is_sparse or sync.adaptive or sync.keep_in_flight > 0 or uses_muon

    @property
    def can_autoscale(self) -> bool:
        """Whether the periods are free to follow the links, and the learners are ours to steer."""
        sync = self.sync
        return sync.strategy == "quorum" and not (sync.slack_steps or self.rl or self.model.module)

    @property
    def autoscales(self) -> bool:
        """Whether `inner.autoscale` is set and has an effect."""
        return self.inner.autoscale and self.sync.adaptive and self.can_autoscale

    @property
    def steers_learners(self) -> bool:
        """Whether the draft uses something that protocol 5 does not have."""
        inner = self.inner
        has_momentum = inner.muon_momentum != InnerSpec.model_fields["muon_momentum"].default
        return inner.schedule == "linear" or inner.autoscale or has_momentum

    @property
    def stores_momentum(self) -> bool:
        """Whether states have an outer momentum. Before protocol 3 all do, used or not."""
        return self.outer.momentum > 0 or self.sync.gossips or not self.needs_protocol_3

    @property
    def takes_orders(self) -> bool:
        """Whether the run needs protocol 4, so that every member obeys the owner's orders."""
        return self.security != SecuritySpec() or self.end != EndSpec() or self.steers_learners

    @property
    def end_tokens(self) -> int | None:
        """The merged tokens after which the run ends, unless it is amended."""
        if self.end.epochs and self.genesis and self.genesis.epoch_tokens:
            return math.ceil(self.end.epochs * self.genesis.epoch_tokens)
        return self.end.tokens

    def with_genesis(self, genesis: GenesisSpec) -> "RunSpec":
        """The draft completed to a run."""
        version = MANIFEST_PROTOCOL_VERSION if genesis.manifest else self.protocol_version
        if self.needs_protocol_3:
            version = ADAPTIVE_PROTOCOL_VERSION
        if self.takes_orders:
            version = ORDERS_PROTOCOL_VERSION
        if genesis.manifest and genesis.manifest.end_tokens is not None:
            version = POLICY_PROTOCOL_VERSION
        if self.steers_learners:
            version = STEERING_PROTOCOL_VERSION
        return RunSpec(**{**dict(self), "genesis": genesis, "protocol_version": version})
