"""The whole run spec, and the validation rules that span several of its tables.

`toml.py` reads a spec from TOML, and `signed.py` handles the signed bytes that peers exchange. The
rules of a single task are in that task's definition.

Drafts and runs must mean the same under every later release. Three keys see to that:

- `defaults` names the release whose recipe fills in the keys that a draft leaves out. It matters
  only until signing, because a run keeps the resulting values.
- `sync.rules` names the release whose way of timing rounds the run keeps. It is an ordinary signed
  key, which a recipe may set.
- `protocol_version` says which nodes can join. It is computed at signing, as the lowest protocol
  that supports everything the run uses, including its rules (`versions.py`). Older nodes therefore
  join if they can, and otherwise tell their users to update.

`RunSpec.features` turns the rules and the protocol into named behaviours. To add a key or a
behaviour, follow "Compatibility" in CONTRIBUTING.md.
"""

import math
from typing import Self, TypeVar

from pydantic import Field, ValidationInfo, field_validator, model_validator

from p2pdiloco.features import Features, features_of
from p2pdiloco.protocol.wire import PROTOCOL_VERSION
from p2pdiloco.registry import DataFormat
from p2pdiloco.spec.data import DataSpec
from p2pdiloco.spec.genesis import CODE_FILE, Footprint, GenesisSpec, Manifest, RunFile
from p2pdiloco.spec.limits import EndSpec, LimitsSpec, SecuritySpec
from p2pdiloco.spec.model import VISION_PRESETS, AdapterSpec, ModelSpec
from p2pdiloco.spec.optimizers import InnerSpec, OuterSpec
from p2pdiloco.spec.rl import RlSpec
from p2pdiloco.spec.section import ModelConfig, Section, added
from p2pdiloco.spec.sync import SyncSpec
from p2pdiloco.spec.task import (
    DataTaskName,
    TaskDefinition,
    TaskTraits,
    task_definition,
    tasks_with_key,
)
from p2pdiloco.spec.traits import data_format_of
from p2pdiloco.spec.versions import (
    COMMON_START_PROTOCOL_VERSION,
    OF_DATA,
    OF_TRAINING,
    ORDERS_PROTOCOL_VERSION,
    least_protocol,
)

DEFAULTS = "0.7"
"""The value of the key `defaults` in a new draft."""

KNOWN_DEFAULTS = ("0.2", "0.3", "0.4", "0.5", "0.6", DEFAULTS)
"""The values that the key `defaults` may have."""

TRAJECTORY_TOKENS_MAX = 1 << 16
"""The most tokens of an RL trajectory. At up to 12 bytes each, they must fit a message of 1 MiB.

The task `rl` checks `data.sequence_length` against this.
"""

_Options = TypeVar("_Options", bound=Section)


class RunSpec(Section):
    """The whole spec. Without `genesis` it is a draft, with it a run."""

    name: str = Field(pattern=r"^[a-z0-9][a-z0-9-]{0,62}$")
    """Lower-case letters, digits and dashes; also names the directory of a node."""
    defaults: str | None = added(None)
    """The release whose recipe, its table of tuned settings, fills in the keys that a draft leaves
    out: "0.2" to "0.7". A file without this key is read as 0.3.0 read it. That often differs from
    0.2.0, so a file from that release needs "0.2". The key is not part of the signed spec."""
    seed: int = Field(default=0, ge=0, lt=1 << 32)
    """Seeds the initial weights and every node's data order; in RL under the rules "0.5", also the
    tasks and the sampling."""
    protocol_version: int = Field(default=PROTOCOL_VERSION, ge=1)
    """The protocol that a node must speak to join. `p2pdiloco bootstrap` sets it."""
    task: DataTaskName | None = added(None)
    """`text`: predict every token of documents; `chat`: predict the answers of conversations;
    `dpo`: prefer the chosen answers of pairs; `pictures`: predict the answers of conversations
    about pictures; `vision`: classify images; or PACKAGE:NAME, the task of an installed package.
    Left out, it is text or chat, as the data suggests."""
    task_options: ModelConfig | None = added(None)  # That type is any table of JSON values.
    """A table with the keys that the task of an installed package declares."""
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

    # ---------------------------------------------------------------- validation

    @field_validator("defaults", mode="before")
    @classmethod
    def _defaults_are_known(cls, value: object) -> object:
        if value not in (None, *KNOWN_DEFAULTS):
            earlier = " or ".join(f'"{each}"' for each in KNOWN_DEFAULTS[:-1])
            raise ValueError(
                f'expected "{DEFAULTS}", in quotes, or an earlier release\'s {earlier}, got '
                f"{value!r:.40}; if the file was written for a later release, update p2pdiloco"
            )
        return value

    @field_validator("task_options")
    @classmethod
    def _task_declares_the_options(
        cls, options: ModelConfig | None, info: ValidationInfo
    ) -> ModelConfig | None:
        if not options:
            return None  # Older nodes would refuse even an empty table.
        has_valid_task = "task" in info.data
        if has_valid_task:
            task_definition(info.data["task"] or "text").read_options(options)
        return options

    @model_validator(mode="after")
    def _quorum_can_be_reached(self) -> Self:
        if self.sync.quorum > self.limits.max_contributors:
            raise ValueError(
                "sync.quorum must be at most limits.max_contributors = "
                f"{self.limits.max_contributors}, got {self.sync.quorum}"
            )
        return self

    @model_validator(mode="after")
    def _genesis_matches_the_tables(self) -> Self:
        if self.genesis is None:
            return self
        if self.defaults:
            raise ValueError(
                "defaults belongs to a draft; a signed run states every value, and cannot have "
                "this key"
            )
        num_digests = len(self.genesis.state_digests)
        if num_digests != self.sync.num_fragments:
            raise ValueError(
                f"genesis.state_digests must name {self.sync.num_fragments} fragments, "
                f"got {num_digests}"
            )
        num_code_files = 1 if self.task_code else 0
        if len(self._code_files()) != num_code_files:
            raise ValueError(
                f"the manifest must list {CODE_FILE} exactly once if rl.code is set, and must not "
                "list it otherwise"
            )
        return self

    @model_validator(mode="after")
    def _no_key_needs_a_synchronizer_in_gossip(self) -> Self:
        """Refuses `security.robust` and merged buffers in gossip, as both need a synchronizer."""
        if not self.sync.gossips:
            return self
        if self.security.robust:
            raise ValueError(
                f"security.robust needs a synchronizer, which {self.sync.strategy} does not have; "
                "leave out the key"
            )
        if self.genesis and self.genesis.has_buffers:
            raise ValueError(
                f"sync.strategy {self.sync.strategy} cannot merge buffers, such as the statistics "
                "of batch normalization; choose quorum"
            )
        return self

    @model_validator(mode="after")
    def _adapter_has_a_base(self) -> Self:
        if self.adapter and self.model.checkpoint is None:
            raise ValueError("an adapter needs model.checkpoint, the pretrained model to adapt")
        return self

    @model_validator(mode="after")
    def _batch_can_be_divided(self) -> Self:
        """Refuses `inner.batch_divisor` where the node does not control the learner's batch."""
        if self.inner.batch_divisor > 1 and not self.traits.is_steered:
            raise ValueError("inner.batch_divisor is not for RL or scripts; remove the key")
        return self

    @model_validator(mode="after")
    def _model_suits_the_task(self) -> Self:
        preset = self.model.preset
        if preset in VISION_PRESETS and not self.traits.classifies_images:
            raise ValueError(f'model.preset {preset} classifies images; set task = "vision"')
        if self.traits.has_reference and not self.adapter:
            raise ValueError(
                f"the task {self.task_name} needs a pretrained model and an adapter, because it "
                "compares the trained model with the unchanged one; use --model with --adapter "
                "lora, or add [adapter]"
            )
        return self

    @model_validator(mode="after")
    def _no_key_is_for_another_task(self) -> Self:
        """Refuses a key that the run's task does not read, unless the key has its default value."""
        for path in self.task_definition.foreign_keys:
            table_name, key = path.split(".")
            table: Section = getattr(self, table_name)
            default = type(table).model_fields[key].default
            if getattr(table, key) == default:
                continue
            other_tasks = " or ".join(f'"{name}"' for name in tasks_with_key(path))
            if other_tasks:
                raise ValueError(f"{path} needs task = {other_tasks}; remove the key")
            raise ValueError(f'{path} is not for task = "{self.task_name}"; remove the key')
        return self

    @model_validator(mode="after")
    def _task_accepts_the_spec(self) -> Self:
        self.task_definition.validate(self)
        return self

    @model_validator(mode="after")
    def _rollouts_have_one_fragment(self, info: ValidationInfo) -> Self:
        """Requires a single fragment in RL.

        A draft may leave out `sync.num_fragments`, because its recipe then chooses 1.
        """
        has_several = self.sync.num_fragments != 1 and self.sync.is_final(info, "num_fragments")
        if self.traits.rolls_out and has_several:
            raise ValueError(
                "rl needs sync.num_fragments 1, because a step is rolled out with one version of "
                f"the whole model, got {self.sync.num_fragments}"
            )
        return self

    @model_validator(mode="after")
    def _mix2_wait_has_adaptive_rounds(self) -> Self:
        """Refuses `sync.mix2_wait_share` in fixed rounds.

        The key limits the learners' wait for each other's outer gradients to a share of the
        training time, by skipping the Mix2 of some rounds, and only adaptive rounds can skip one. A
        draft with `defaults` from "0.3" on is not checked until its recipe has filled in the keys
        that decide this.
        """
        awaits_recipe = self.defaults not in (None, "0.2")
        if awaits_recipe or not self.sync.tunes_mix2:
            return self
        if not self.sync.adaptive:
            raise ValueError(
                "sync.mix2_wait_share needs sync.adaptive = true, because fixed rounds all have a "
                "Mix2; remove the key"
            )
        # Gossip has adaptive rounds only from protocol 6 on.
        if not self.inner_needs_protocol_6:
            raise ValueError(
                'sync.mix2_wait_share needs inner.autoscale = true or inner.schedule = "linear", '
                "without which the rounds of gossip are fixed and all have a Mix2; remove the key"
            )
        return self

    @model_validator(mode="after")
    def _epochs_can_be_counted(self) -> Self:
        # A draft may get its rules only later, from the recipe.
        awaits_rules = self.defaults == DEFAULTS and "rules" not in self.sync.model_fields_set
        may_keep_roster = self.keeps_roster or (awaits_rules and self._reads_own_files)
        if not self.end.epochs or self.shares_data or may_keep_roster:
            return self
        reason = "an RL run has no data" if self.rl else "the size of the members' data is unknown"
        raise ValueError(f"end.epochs cannot be counted, because {reason}; set end.tokens instead")

    # ---------------------------------------------------------------- the task

    @property
    def task_name(self) -> str:
        """The name of the run's task. A draft that leaves the choice to its data counts as text."""
        if self.rl:
            return "rl"
        if self.model.module:
            return "script"
        if self.manifest:
            return self.manifest.task
        return self.task or "text"

    @property
    def task_definition(self) -> TaskDefinition:
        return task_definition(self.task_name)

    @property
    def traits(self) -> TaskTraits:
        return self.task_definition.traits

    def options_as(self, declared: type[_Options]) -> _Options:
        """Returns the table [task_options] with its defaults filled in.

        `declared` must be the class that the task's definition names as its `options`.
        """
        options = self.task_definition.read_options(self.task_options or {})
        assert isinstance(options, declared), f"{self.task_name} declares other options"
        return options

    @property
    def task_code(self) -> str | None:
        """The path of the owner's rewards and tools, if the run has such code."""
        return self.rl.code if self.rl else None

    @property
    def rolls_out_exactly(self) -> bool:
        """Whether rollouts are verified token for token, so that all nodes compute in float32."""
        return self.rl is not None and not self.rl.is_tolerant

    # ---------------------------------------------------------------- the model and the files

    @property
    def architecture(self) -> ModelSpec:
        """The model that a node builds.

        A run that began with a checkpoint is built from the config that its genesis has stored.
        Nodes get the weights from the run, so they do not need the checkpoint itself.
        """
        config = self.genesis.config if self.genesis else None
        return ModelSpec(config=config) if config is not None else self.model

    @property
    def manifest(self) -> Manifest | None:
        """The run's files and needs. It is None in a draft, and in a run of protocol 1."""
        return self.genesis.manifest if self.genesis else None

    @property
    def needs_manifest(self) -> bool:
        """Whether the draft needs more than the built-in text and models, which every node has."""
        built_in_data = DataSpec(sequence_length=self.data.sequence_length)
        has_other_data = dict(self.data) != dict(built_in_data)
        has_own_rl = self.rl is not None and bool(self.rl.format or self.rl.code)
        return bool(self.task or self.model.checkpoint) or has_other_data or has_own_rl

    @property
    def footprint(self) -> Footprint | None:
        return self.manifest.footprint if self.manifest else None

    @property
    def code_digest(self) -> str | None:
        """The SHA-256 of `rl.code`, to which members agree; None in a draft or without code."""
        return next((file.sha256 for file in self._code_files()), None)

    def _code_files(self) -> list[RunFile]:
        files = self.manifest.files if self.manifest else ()
        return [file for file in files if file.name == CODE_FILE]

    # ---------------------------------------------------------------- the data and the run's length

    @property
    def data_format(self) -> DataFormat | None:
        """The format of the task's shards, or None if the task's nodes read no data."""
        return data_format_of(self.task_name)

    @property
    def shares_data(self) -> bool:
        """Whether all members learn from one set of data, which has epochs and a held-out part."""
        return not self.traits.rolls_out and self.data.source != "own"

    @property
    def keeps_roster(self) -> bool:
        """Whether members announce the size of their own data, and are waited for if absent."""
        return self._reads_own_files and self.features.keeps_roster

    @property
    def _reads_own_files(self) -> bool:
        return self.data.source == "own" and not self.model.module

    @property
    def step_tokens_max(self) -> int:
        """The most tokens that an honest learner can have in one inner step."""
        if self.limits.max_step_tokens:
            return self.limits.max_step_tokens
        if self.rl:
            num_examples = self.rl.num_groups * self.rl.group_size
        else:
            num_examples = self.inner.step_examples
        sequence_tokens = self.data.sequence_length if self.traits.has_sequences else 1
        return num_examples * self.traits.num_sequences * sequence_tokens

    @property
    def end_tokens(self) -> int | None:
        """The number of merged tokens at which the run ends, unless the owner amends it."""
        if self.end.epochs and self.genesis and self.genesis.epoch_tokens:
            return math.ceil(self.end.epochs * self.genesis.epoch_tokens)
        return self.end.tokens

    # ---------------------------------------------------------------- rounds and merges

    @property
    def overlaps_merges(self) -> bool:
        """Whether learners keep training while a quorum merges."""
        return self.sync.strategy == "quorum" and not self.traits.rolls_out

    @property
    def plans_rounds(self) -> bool:
        """Whether a quorum's rounds adapt to the links, as those of RL do from the rules 0.4 on."""
        is_planned_rl = self.traits.rolls_out and features_of(rules=self.sync.rules).plans_rl
        return self.sync.adaptive and (self.overlaps_merges or is_planned_rl)

    @property
    def can_autoscale(self) -> bool:
        """Whether the period may adapt to the links, and the node controls its batch and rates."""
        sync = self.sync
        is_paced = sync.slack_steps > 0
        # Before the rules of 0.5, a run that paces its merges keeps the period of its spec.
        period_can_adapt = self.features.always_fills_links or not is_paced
        return sync.strategy == "quorum" and period_can_adapt and self.traits.is_steered

    @property
    def autoscales(self) -> bool:
        """Whether `inner.autoscale` is set and has an effect."""
        return self.inner.autoscale and self.sync.adaptive and self.can_autoscale

    @property
    def scales_outer_only(self) -> bool:
        """Whether the inner learning rates stay the same however many members there are."""
        return self.features.scales_outer_only and self.outer.trend_decay > 0

    @property
    def has_forecast(self) -> bool:
        """Whether the run is of the kind for which the forecast of its speed-up was calibrated.

        That is a scaled adapter with an outer EMA and sparse payloads, in adaptive rounds under the
        rules of 0.4 or later.
        """
        # `fits_payloads` stands for a quorum's adaptive rounds under the rules of 0.4 or later.
        has_fitted_payloads = self.sync.is_sparse and self.features.fits_payloads
        has_adapter_with_ema = bool(self.adapter and self.outer.trend_decay)
        return self.autoscales and has_fitted_payloads and has_adapter_with_ema

    @property
    def directions_agree(self) -> bool:
        """Whether honest contributions point the same way, so that screening may compare them."""
        return self.data.source != "own" and self.traits.directions_agree

    @property
    def stores_momentum(self) -> bool:
        """Whether fragment states include an outer momentum. Before protocol 3 they always do."""
        has_momentum = self.outer.momentum > 0 or self.outer.trend_decay > 0
        return has_momentum or self.sync.gossips or not self.needs_protocol_3

    # ---------------------------------------------------------------- the protocol

    @property
    def features(self) -> Features:
        """The behaviours that follow from the rules and the protocol.

        A draft's protocol is not computed yet, so a draft has only the features of its rules.
        """
        return features_of(self.protocol_version, self.sync.rules, self.plans_rounds)

    @property
    def takes_orders(self) -> bool:
        """Whether the run needs protocol 4 or later, so that members obey the owner's orders."""
        return self.training_protocol_version >= ORDERS_PROTOCOL_VERSION

    @property
    def needs_protocol_3(self) -> bool:
        """Whether the draft has sparse payloads, adaptive rounds, `keep_in_flight` or Muon."""
        sync = self.sync
        is_sparse = "sparse" in (sync.wire, sync.mix_wire) or sync.merge == "senders"
        uses_muon = self.inner.optimizer == "muon"
        return is_sparse or sync.adaptive or sync.keep_in_flight > 0 or uses_muon

    @property
    def inner_needs_protocol_6(self) -> bool:
        """Whether the draft has the linear schedule, autoscale, or its own momentum for Muon."""
        inner = self.inner
        default_momentum = InnerSpec.model_fields["muon_momentum"].default
        has_own_momentum = inner.muon_momentum != default_momentum
        return inner.schedule == "linear" or inner.autoscale or has_own_momentum

    @property
    def training_protocol_version(self) -> int:
        """The protocol that the task and the settings of training and merging need."""
        return max(self.task_definition.least_protocol, least_protocol(self, OF_TRAINING))

    @property
    def rounds_protocol_version(self) -> int:
        """`training_protocol_version` if that needs 0.4.0 or later, and otherwise 1."""
        version = self.training_protocol_version
        return version if version >= COMMON_START_PROTOCOL_VERSION else PROTOCOL_VERSION

    def protocol_version_with(self, genesis: GenesisSpec) -> int:
        """Returns the lowest protocol version that the draft needs once it has this genesis."""
        run = self.model_copy(update={"genesis": genesis})
        needed = max(self.training_protocol_version, least_protocol(run, OF_DATA))
        # A draft that needs nothing keeps the version that its file states.
        return needed if needed > PROTOCOL_VERSION else self.protocol_version

    # ---------------------------------------------------------------- from a draft to a run

    def with_genesis(self, genesis: GenesisSpec) -> "RunSpec":
        """Returns the run that this draft becomes with these initial weights."""
        version = self.protocol_version_with(genesis)
        completed = {"defaults": None, "genesis": genesis, "protocol_version": version}
        run = RunSpec.model_validate(dict(self) | completed)
        return run.model_copy(update={"data": self._data_without_owners_paths()})

    def _data_without_owners_paths(self) -> DataSpec:
        changes: dict[str, tuple[str, ...]] = {}
        if self.data.eval_paths:
            # Members need only the held-out shard, and nodes of 0.3.0 would refuse the key.
            changes["eval_paths"] = ()
        if self.data.source == "own" and self.data.paths:
            # The owner's paths are private. A run of images is invalid without any path.
            changes["paths"] = ("private",) if self.traits.classifies_images else ()
        return self.data.model_copy(update=changes)
