"""The whole run spec with its small tables, and the rules that span several tables.

An owner writes a *draft*, and a *recipe*, a table of tuned settings, fills in the keys that it
leaves out. The draft becomes a *run* when it is signed together with its *genesis*, which describes
the initial weights and files. ARCHITECTURE.md has a glossary of the other terms.

Change a draft's strategy with `with_keys` of `toml.py`, which validates the draft again. Pydantic's
`model_copy` does not, and so keeps the old strategy's default of `security.robust`.

`toml.py` reads a spec from TOML, and `signed.py` handles the signed bytes that peers exchange. The
rules of a single task are in its definition.
"""

import math
from dataclasses import dataclass
from typing import Self

from pydantic import Field, ValidationInfo, field_validator, model_validator

from p2pdiloco.spec.data import DataSpec
from p2pdiloco.spec.genesis import CODE_FILE, Footprint, GenesisSpec, Manifest, Predecessor, RunFile
from p2pdiloco.spec.model import VISION_PRESETS, AdapterSpec, ModelSpec
from p2pdiloco.spec.optimizers import InnerSpec, OuterSpec
from p2pdiloco.spec.rl import RlSpec
from p2pdiloco.spec.section import AWAITS_RECIPE, JsonTable, Section
from p2pdiloco.spec.sync import SyncSpec
from p2pdiloco.spec.task import (
    DataTaskName,
    TaskDefinition,
    TaskTraits,
    task_definition,
    tasks_with_key,
)


class LimitsSpec(Section):
    """Bounds that all nodes of a run must share."""

    max_contributors: int = Field(default=64, ge=1, le=64)
    """The most contributions in one merge. With sync.adaptive, more members are merged in two
    stages."""
    max_step_tokens: int | None = Field(default=None, ge=1, le=1 << 24)
    """The most tokens that count for one step of an attached script. This limits the weight that a
    member can claim. The default is inner.batch_size times data.sequence_length."""


class SecuritySpec(Section):
    """The run's defences; see docs/explanation/security.md."""

    robust: bool = True
    """Whether merges are bounded, witnessed and audited. The strategies `gossip` and `factored`
    have no such defences."""


class EndSpec(Section):
    """The end of the run. Without either key it trains until `p2pdiloco finish`."""

    tokens: int | None = Field(default=None, ge=1, lt=1 << 62)
    """Merged tokens of all members together. In the task vision an image counts as one token."""
    epochs: float | None = Field(default=None, gt=0, le=1e6)
    """The same in multiples of the run's training data, or of all members' own data."""

    @model_validator(mode="after")
    def _at_most_one(self) -> Self:
        if self.tokens and self.epochs:
            raise ValueError("set either tokens or epochs, not both")
        return self


@dataclass(frozen=True, slots=True, kw_only=True)
class Rounds:
    """What follows from a spec's keys for its rounds and merges.

    With the settings of a new run, the kinds of run differ as follows:

                            quorum on data   quorum, a script   RL    gossip
        overlaps_merges     yes              yes                no    no
        are_planned         yes              yes                yes   no
        can_autoscale       yes              no                 no    no
    """

    overlaps_merges: bool
    """Learners keep training while a quorum merges."""
    are_planned: bool
    """A quorum's rounds adapt to the measured speed of the members' network links."""
    can_autoscale: bool
    """The run may scale its batch, its rates and the period between its merges."""
    autoscales: bool
    """`inner.autoscale` is set and has an effect."""
    scales_outer_only: bool
    """The run has an outer EMA, so more members lengthen the outer step and not the inner ones."""
    has_forecast: bool
    """The run is of the kind for which the forecast of its speed-up was calibrated."""
    stores_momentum: bool
    """The state of a fragment includes an outer momentum."""


class RunSpec(Section):
    """The whole spec. Without `genesis` it is a draft, with it a run."""

    name: str = Field(pattern=r"^[a-z0-9][a-z0-9-]{0,62}$")
    """Lower-case letters, digits and dashes; also names the bootstrap peer's directory."""
    seed: int = Field(default=0, ge=0, lt=1 << 32)
    """Seeds the initial weights and every node's data order; in RL also the tasks and sampling."""
    task: DataTaskName | None = None
    """`text`: predict every token of documents; `chat`: predict the answers of conversations;
    `dpo`: prefer the chosen answers of pairs; `pictures`: predict the answers of conversations
    about pictures; `vision`: classify images; or PACKAGE:NAME, the task of an installed package.
    Left out, it is text or chat, as the data suggests."""
    task_options: JsonTable | None = None
    """A table with the keys that the task of an installed package declares."""
    model: ModelSpec = ModelSpec(preset="tiny")
    adapter: AdapterSpec | None = None
    data: DataSpec = DataSpec()
    inner: InnerSpec = InnerSpec()
    outer: OuterSpec = OuterSpec()
    sync: SyncSpec = SyncSpec()
    rl: RlSpec | None = None
    limits: LimitsSpec = LimitsSpec()
    security: SecuritySpec = Field(default=SecuritySpec(), validate_default=True)
    end: EndSpec = EndSpec()
    genesis: GenesisSpec | None = None

    # ---------------------------------------------------------------- validation
    #
    # A draft is validated twice: as its owner wrote it, and after its recipe has filled it in. The
    # first pass must not refuse what the recipe will mend. Ask `is_final` about a key that a
    # recipe may set.

    @field_validator("task_options")
    @classmethod
    def _task_declares_the_options(
        cls, options: JsonTable | None, info: ValidationInfo
    ) -> JsonTable | None:
        if not options:
            return None
        has_valid_task = "task" in info.data
        if has_valid_task:
            definition = task_definition(info.data["task"] or "text")
            definition.read_options(options)  # This raises if the task refuses an option.
        return options

    @field_validator("security")
    @classmethod
    def _robustness_follows_the_strategy(
        cls, security: SecuritySpec, info: ValidationInfo
    ) -> SecuritySpec:
        """Makes a run that leaves out `security.robust` robust if it has a synchronizer."""
        if "robust" in security.model_fields_set or "sync" not in info.data:
            return security
        values = dict(security) | {"robust": not info.data["sync"].gossips}
        return SecuritySpec.model_construct(security.model_fields_set, **values)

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
    def _rl_has_one_fragment(self, info: ValidationInfo) -> Self:
        """Requires a single fragment in RL.

        A draft may leave out `sync.num_fragments`, because its recipe then chooses 1.
        """
        is_final = self.sync.is_final(info, "num_fragments")
        if self.traits.rolls_out and is_final and self.sync.num_fragments != 1:
            raise ValueError(
                "rl needs sync.num_fragments 1, because a step is rolled out with one version of "
                f"the whole model, got {self.sync.num_fragments}"
            )
        return self

    @model_validator(mode="after")
    def _wait_share_has_adaptive_rounds(self, info: ValidationInfo) -> Self:
        """Refuses `sync.mix2_wait_share` in fixed rounds.

        A round of gossip can have two exchanges. In Mix1, nodes average their parameters while they
        train. In Mix2, they stop and wait for each other's outer gradients. The key limits that
        wait by skipping the Mix2 of some rounds, which only adaptive rounds can do.
        """
        recipe_may_make_rounds_adaptive = info.context == AWAITS_RECIPE
        if recipe_may_make_rounds_adaptive or not self.sync.tunes_mix2:
            return self
        if not self.sync.adaptive:
            raise ValueError(
                "sync.mix2_wait_share needs sync.adaptive = true, because fixed rounds all have a "
                "Mix2; remove the key"
            )
        return self

    @model_validator(mode="after")
    def _epochs_can_be_counted(self) -> Self:
        """Refuses `end.epochs` unless the data is shared, or members announce their data's size."""
        if not self.end.epochs or self.shares_data or self.keeps_roster:
            return self
        reason = "an RL run has no data" if self.rl else "the size of the members' data is unknown"
        raise ValueError(f"end.epochs cannot be counted, because {reason}; set end.tokens instead")

    # ---------------------------------------------------------------- the task

    @property
    def task_name(self) -> str:
        """The name of the run's task.

        RL and scripts follow from their own keys. Any other run has its task in the manifest, and a
        draft in `task`. A draft that leaves the choice to its data counts as text.
        """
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

    def options_as[Options: Section](self, declared: type[Options]) -> Options:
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
    def loads_in_4bit(self) -> bool:
        """Whether all nodes hold the base in 4 bits, whatever their memory."""
        return self.rl is not None and self.rl.load_in_4bit

    # ---------------------------------------------------------------- the model and the files

    @property
    def architecture(self) -> ModelSpec:
        """The model that a node builds.

        A run that began with a checkpoint is built from the config that its genesis has stored.
        Nodes get the weights from the run, so they do not need the checkpoint itself.
        """
        config = self.genesis.config if self.genesis else None
        # The genesis has validated its config, and a plan of memory asks for it hundreds of times.
        return ModelSpec.model_construct(config=config) if config is not None else self.model

    @property
    def manifest(self) -> Manifest | None:
        """The files and facts that a node needs. A draft has none."""
        return self.genesis.manifest if self.genesis else None

    @property
    def footprint(self) -> Footprint | None:
        """The measured figures from which a node plans its memory, if the run has them."""
        return self.manifest.footprint if self.manifest else None

    @property
    def code_digest(self) -> str | None:
        """The SHA-256 of `rl.code`, to which members agree; None in a draft or without code."""
        code_files = self._code_files()
        return code_files[0].sha256 if code_files else None

    def _code_files(self) -> list[RunFile]:
        files = self.manifest.files if self.manifest else ()
        return [file for file in files if file.name == CODE_FILE]

    # ---------------------------------------------------------------- the data and the run's length

    @property
    def shares_data(self) -> bool:
        """Whether all members learn from one set of data, which has epochs and a held-out part."""
        return not self.traits.rolls_out and self.data.source != "own"

    @property
    def keeps_roster(self) -> bool:
        """Whether members read their own files, announce their size, and are waited for."""
        return self.data.source == "own" and not self.model.module

    @property
    def step_tokens_max(self) -> int:
        """The most tokens that an honest learner can have in one inner step."""
        if self.limits.max_step_tokens:
            return self.limits.max_step_tokens
        if self.rl:
            num_examples = self.rl.num_groups_max * self.rl.group_size
        else:
            num_examples = self.inner.step_examples
        sequence_tokens = self.data.sequence_length if self.traits.has_sequences else 1
        return num_examples * self.traits.num_sequences * sequence_tokens

    @property
    def predecessor(self) -> Predecessor | None:
        """The earlier run's model from which this run goes on, if there is one."""
        return self.genesis.continues if self.genesis else None

    @property
    def initial_tokens(self) -> int:
        """The run's progress before its first merge. Its merge records do not count these."""
        return self.predecessor.tokens if self.predecessor else 0

    @property
    def end_tokens(self) -> int | None:
        """The number of merged tokens at which the run ends, unless the owner amends it."""
        if self.end.epochs and self.genesis and self.genesis.epoch_tokens:
            return math.ceil(self.end.epochs * self.genesis.epoch_tokens)
        return self.end.tokens

    # ---------------------------------------------------------------- the run's behaviour

    @property
    def rounds(self) -> Rounds:
        """How the run's rounds and merges work."""
        sync = self.sync
        is_quorum = sync.strategy == "quorum"
        has_outer_ema = self.outer.trend_decay > 0
        can_autoscale = is_quorum and self.traits.is_steered
        autoscales = self.inner.autoscale and sync.adaptive and can_autoscale
        has_sparse_adapter = sync.is_sparse and self.adapter is not None
        uses_momentum = self.outer.momentum > 0 or has_outer_ema
        return Rounds(
            overlaps_merges=is_quorum and not self.traits.rolls_out,
            are_planned=is_quorum and sync.adaptive,
            can_autoscale=can_autoscale,
            autoscales=autoscales,
            scales_outer_only=has_outer_ema,
            has_forecast=autoscales and has_sparse_adapter and has_outer_ema,
            # The outer step of gossip always carries a momentum, even at a factor of 0.
            stores_momentum=uses_momentum or sync.gossips,
        )

    @property
    def directions_agree(self) -> bool:
        """Whether honest outer gradients point the same way, so that an outlier is suspect."""
        return self.data.source != "own" and self.traits.directions_agree

    # ---------------------------------------------------------------- from a draft to a run

    def with_genesis(self, genesis: GenesisSpec) -> RunSpec:
        """Returns the run that this draft becomes with these initial weights."""
        run = RunSpec.model_validate(dict(self) | {"genesis": genesis})
        return run.model_copy(update={"data": self._data_without_owners_paths()})

    def _data_without_owners_paths(self) -> DataSpec:
        """Returns the table [data] as it is signed, and so shown to all members."""
        changes: dict[str, tuple[str, ...]] = {}
        if self.data.eval_paths:
            # Members need only the held-out shard.
            changes["eval_paths"] = ()
        if self.data.source == "own" and self.data.paths:
            # The owner's paths are private. A run of images needs a path, so it gets a placeholder.
            changes["paths"] = ("private",) if self.traits.classifies_images else ()
        return self.data.model_copy(update=changes)
