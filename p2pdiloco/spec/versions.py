"""Says which protocol version a spec needs: the highest that its task or one of its keys needs.

`protocol_to_sign` is that rule, and the two tables of requirements list the keys. Signed runs
contain the result, so a released row must not change. The manual's table of versions is generated
from these tables.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple, Protocol, Self

from p2pdiloco.features import Features
from p2pdiloco.protocol.wire import PROTOCOL_VERSION_MIN
from p2pdiloco.spec.data import DataSpec
from p2pdiloco.spec.genesis import GenesisSpec, Manifest
from p2pdiloco.spec.limits import EndSpec, SecuritySpec
from p2pdiloco.spec.model import AdapterSpec
from p2pdiloco.spec.optimizers import InnerSpec, OuterSpec
from p2pdiloco.spec.rl import RlSpec
from p2pdiloco.spec.sync import SyncSpec
from p2pdiloco.spec.task import TaskDefinition

RELEASES = {
    "0.1.0": 1,
    "0.2.0": 5,
    "0.3.0": 7,
    "0.4.0": 8,
    "0.5.0": 9,
    "0.6.0": 10,
    "0.7.0": 11,
    "0.8.0": 12,
}
"""The newest protocol that each release speaks."""

MANIFEST_PROTOCOL_VERSION = 2
ADAPTIVE_PROTOCOL_VERSION = 3
ORDERS_PROTOCOL_VERSION = 4
POLICY_PROTOCOL_VERSION = 5
STEERING_PROTOCOL_VERSION = 6
INVITES_PROTOCOL_VERSION = 7
COMMON_START_PROTOCOL_VERSION = 8


class Run(Protocol):
    """The parts of a `RunSpec` that decide its protocol."""

    protocol_version: int
    adapter: AdapterSpec | None
    data: DataSpec
    inner: InnerSpec
    outer: OuterSpec
    sync: SyncSpec
    rl: RlSpec | None
    security: SecuritySpec
    end: EndSpec

    @property
    def manifest(self) -> Manifest | None: ...
    @property
    def features(self) -> Features: ...
    @property
    def task_definition(self) -> TaskDefinition: ...
    def model_copy(self, *, update: Mapping[str, object]) -> Self: ...


class Requirement(NamedTuple):
    """One row of the tables: a run to which it applies needs at least this protocol."""

    protocol: int
    reason: str
    applies: Callable[[Run], object]
    """Its result is read as a truth value."""


def protocol_to_sign(draft: Run, genesis: GenesisSpec) -> int:
    """Returns the `protocol_version` that the draft gets when it is signed with this genesis."""
    run = draft.model_copy(update={"genesis": genesis})
    protocol_for_data = _lowest_protocol(run, DATA_REQUIREMENTS)
    needed = max(protocol_for_training(draft), protocol_for_data)
    if needed > PROTOCOL_VERSION_MIN:
        return needed
    # A draft that needs nothing keeps the version that its file states.
    return draft.protocol_version


def protocol_for_training(run: Run) -> int:
    """Returns the lowest protocol that supports the run's task and how it trains and merges."""
    protocol_for_keys = _lowest_protocol(run, TRAINING_REQUIREMENTS)
    return max(run.task_definition.least_protocol, protocol_for_keys)


def has_key_of_protocol_3(run: Run) -> bool:
    """Returns whether the run has sparse payloads, adaptive rounds, `keep_in_flight` or Muon."""
    sync = run.sync
    is_sparse = "sparse" in (sync.wire, sync.mix_wire) or sync.merge == "senders"
    uses_muon = run.inner.optimizer == "muon"
    return is_sparse or sync.adaptive or sync.keep_in_flight > 0 or uses_muon


def has_inner_key_of_protocol_6(run: Run) -> bool:
    """Returns whether the run has the linear schedule, autoscale, or its own momentum for Muon."""
    inner = run.inner
    default_momentum = InnerSpec.model_fields["muon_momentum"].default
    has_own_momentum = inner.muon_momentum != default_momentum
    return inner.schedule == "linear" or inner.autoscale or has_own_momentum


def has_key_of_protocol_8(run: Run) -> bool:
    """Returns whether the run has `wait_for`, `trend_decay`, or an adapter to start from."""
    resumes_adapter = run.adapter and run.adapter.start
    return bool(run.sync.wait_for or run.outer.trend_decay or resumes_adapter)


def _must_skip_protocol_8(run: Run) -> bool:
    """Returns whether protocol 8 would change the meaning of an RL draft.

    0.4.0 follows TRL's conventions in any run of protocol 8, whatever its rules. A run that was
    signed with 8 has that feature already, and so stays at 8.
    """
    return run.rl is not None and has_key_of_protocol_8(run) and not run.features.follows_trl


TRAINING_REQUIREMENTS = (
    Requirement(
        ADAPTIVE_PROTOCOL_VERSION,
        "sparse payloads, adaptive rounds, `sync.keep_in_flight` or Muon",
        has_key_of_protocol_3,
    ),
    Requirement(
        ORDERS_PROTOCOL_VERSION,
        "a key of `[security]` or `[end]`",
        lambda run: True,
    ),
    Requirement(
        STEERING_PROTOCOL_VERSION,
        "`inner.autoscale`, `inner.muon_momentum` or the schedule `linear`",
        has_inner_key_of_protocol_6,
    ),
    Requirement(INVITES_PROTOCOL_VERSION, "`security.robust`", lambda run: run.security.robust),
    Requirement(
        COMMON_START_PROTOCOL_VERSION,
        "`sync.wait_for`, `outer.trend_decay` or `adapter.start`",
        has_key_of_protocol_8,
    ),
    Requirement(8, '`sync.rules = "0.4"`', lambda run: run.sync.rules == "0.4"),
    Requirement(9, '`sync.rules = "0.5"`', lambda run: run.sync.rules == "0.5"),
    Requirement(9, 'RL under the rules "0.3" with a key of protocol 8', _must_skip_protocol_8),
    Requirement(9, "`inner.batch_divisor` above 1", lambda run: run.inner.batch_divisor > 1),
    Requirement(9, '`sync.merge = "normalized"`', lambda run: run.sync.merge == "normalized"),
    Requirement(10, '`sync.rules = "0.6"`', lambda run: run.sync.rules == "0.6"),
    Requirement(10, "`inner.critical_batch_size`", lambda run: run.inner.critical_batch_size),
    Requirement(10, "`sync.mix2_wait_share`", lambda run: run.sync.tunes_mix2),
    Requirement(11, '`sync.rules = "0.7"`', lambda run: run.sync.rules == "0.7"),
)
"""The settings of training and merging. From protocol 4 on, each also makes members take orders."""

DATA_REQUIREMENTS = (
    Requirement(MANIFEST_PROTOCOL_VERSION, "a manifest of files", lambda run: run.manifest),
    Requirement(
        POLICY_PROTOCOL_VERSION,
        "RL with a manifest, which lists the tokens that end an answer",
        lambda run: run.manifest and run.manifest.end_tokens is not None,
    ),
    Requirement(
        STEERING_PROTOCOL_VERSION,
        '`rl.verification = "tolerant"`',
        lambda run: run.rl and run.rl.is_tolerant,
    ),
    Requirement(9, "`data.labelled`", lambda run: run.data.labelled),
    Requirement(9, "`data.system`", lambda run: run.data.system is not None),
    Requirement(9, "several prompt columns", lambda run: isinstance(run.data.prompt_column, tuple)),
    Requirement(10, "`data.chosen_column`", lambda run: run.data.chosen_column),
    Requirement(10, "`data.class_names`", lambda run: run.data.class_names),
    Requirement(10, "`data.header = false`", lambda run: not run.data.header),
    Requirement(
        10,
        "RL whose prompts get a default system message",
        lambda run: run.manifest and run.manifest.has_default_system,
    ),
    Requirement(11, '`data.long_rows = "split"`', lambda run: run.data.long_rows == "split"),
    Requirement(11, "`data.other_tables`", lambda run: bool(run.data.other_tables)),
    Requirement(
        12,
        "RL on a model that needs the fallback engine",
        lambda run: run.manifest and run.manifest.needs_fallback_engine,
    ),
    Requirement(12, "`data.prefix_trees`", lambda run: run.data.prefix_trees),
    Requirement(
        12, "`rl.answer_tokens_max = 0`", lambda run: run.rl and not run.rl.answer_tokens_max
    ),
    Requirement(12, "`rl.load_in_4bit`", lambda run: run.rl and run.rl.load_in_4bit),
)
"""The descriptions of a run's files, data and rollouts."""


def _lowest_protocol(run: Run, requirements: tuple[Requirement, ...]) -> int:
    """Returns the lowest protocol that meets those of the requirements that apply to the run."""
    needed = [each.protocol for each in requirements if each.applies(run)]
    return max(needed, default=PROTOCOL_VERSION_MIN)
