"""Keeps the names of earlier releases working after a move or a rename. Our code uses none of them.

`RENAMED` lists the old names of modules, of the objects in them, and of the members of classes.
Importing this module, which `p2pdiloco/__init__.py` does, installs an import hook. The hook finds a
module under its old name, and adds the other old names to a module when that is loaded.

An old module is the same object as its successor, so `isinstance` and patching work across both.
"""

import sys
from collections.abc import Sequence
from enum import EnumType
from functools import partial
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import find_spec
from pkgutil import resolve_name
from types import CodeType, ModuleType

RENAMED = {
    # Old module: new module. Modules of a moved package are listed under its new name.
    "data.columns": "data.tables.columns",
    "data.dealt_stream": "data.sharding.dealt_stream",
    "data.examples": "data.tokenizing.examples",
    "data.held_out": "data.sharding.held_out",
    "data.images": "data.classification",
    "data.judgement": "data.checks.judgement",
    "data.losses": "data.checks.dropped_data",
    "data.packing": "data.sharding.packing",
    "data.pair_rows": "data.row_shapes.pair_rows",
    "data.pairs": "data.tokenizing.pairs",
    "data.pictures": "data.image_chat",
    "data.preparation": "data.tokenizing.preparation",
    "data.processed_tokens": "data.sharding.processed_tokens",
    "data.row_formats": "data.sharding.row_formats",
    "data.rows": "data.row_shapes.rows",
    "data.segments": "data.tokenizing.segments",
    "data.shards": "data.sharding.shards",
    "data.spool": "data.sharding.spool",
    "data.stream": "data.sharding.stream",
    "data.table": "data.tables.table",
    "data.tokenizer": "data.tokenizing.tokenizer",
    "data.validation": "data.tokenizing.validation",
    "data.values": "data.row_shapes.values",
    "export.lessons": "export.conventions",
    "learn.models": "models.presets",
    "models.accelerators": "models.hardware.accelerators",
    "models.config_sizes": "models.memory.config_sizes",
    "models.devices": "models.hardware.devices",
    "models.dry_run": "models.memory.dry_run",
    "models.fit": "models.memory.fit",
    "models.four_bit": "models.frozen_base.four_bit",
    "models.frozen_ends": "models.frozen_base.frozen_ends",
    "models.frozen_experts": "models.frozen_base.frozen_experts",
    "models.fused_attention": "models.hardware.fused_attention",
    "models.image_processing": "models.images.image_processing",
    "models.module_file": "models.attached.module_file",
    "models.module_match": "models.attached.module_match",
    "models.module_state": "models.attached.module_state",
    "models.picture_tower": "models.images.picture_tower",
    "models.sharding": "models.hardware.sharding",
    "models.staging": "models.hardware.staging",
    "models.tower_outputs": "models.images.tower_outputs",
    "models.vision": "models.images.vision",
    "pacing.scaling": "planning.scaling",
    "protocol.allowance": "protocol.learning.allowance",
    "protocol.calibration": "pacing.calibration",
    "protocol.common_start": "protocol.presence.common_start",
    "protocol.contributor": "strategies.quorum.contributor",
    "protocol.credentials": "protocol.signed.credentials",
    "protocol.dealer": "protocol.learning.dealer",
    "protocol.dealing": "tasks.rl.dispatch.share_assignment",
    "protocol.election": "strategies.quorum.election",
    "protocol.ending": "protocol.finish.ending",
    "protocol.fallback": "strategies.gossip.below_quorum",
    "protocol.finality": "protocol.finish.finality",
    "protocol.follower": "strategies.quorum.follower",
    "protocol.gossip": "strategies.gossip.rounds",
    "protocol.group_record": "protocol.signed.group_record",
    "protocol.heartbeats": "protocol.presence.heartbeats",
    "protocol.invites": "protocol.trust.invites",
    "protocol.learner": "protocol.learning.learner",
    "protocol.ledger": "protocol.accounting.ledger",
    "protocol.lineage": "protocol.signed.lineage",
    "protocol.links": "strategies.gossip.pair_exchange",
    "protocol.merge_limits": "protocol.trust.merge_limits",
    "protocol.naming": "protocol.ids",
    "protocol.node": "node",
    "protocol.orders": "protocol.signed.orders",
    "protocol.pacer": "pacing.pacer",
    "protocol.pacing": "pacing.schedule",
    "protocol.partners": "protocol.finish.partners",
    "protocol.pauses": "protocol.backoff",
    "protocol.placement": "tasks.rl.dispatch.placement",
    "protocol.policies": "pacing.policies",
    "protocol.replicas": "tasks.rl.dispatch.replicas",
    "protocol.round": "strategies.quorum.round",
    "protocol.scores": "tasks.rl.dispatch.scores",
    "protocol.seal": "protocol.finish.seal",
    "protocol.standing": "tasks.rl.dispatch.reputation",
    "protocol.standstill": "protocol.learning.standstill",
    "protocol.steering": "protocol.learning.steering",
    "protocol.synchronizer": "strategies.quorum.synchronizer",
    "protocol.tally": "protocol.accounting.tally",
    "protocol.topology": "strategies.gossip.topology",
    "protocol.trajectories": "tasks.rl.dispatch.trajectories",
    "protocol.transfer": "strategies.quorum.transfer",
    "protocol.turns": "tasks.rl.dispatch.turns",
    "protocol.uplink": "bandwidth.uplink",
    "protocol.verdicts": "protocol.trust.verdicts",
    "protocol.waiting": "tasks.rl.dispatch.timeout",
    "protocol.window": "tasks.rl.dispatch.concurrency",
    "protocol.witnesses": "protocol.trust.witnesses",
    "rl": "tasks.rl",
    "rollout.lean": "rollout.fused_llama",
    "signed_spec": "spec.signed",
    "simulation.errands": "simulation.handlers",
    "simulation.lies": "simulation.byzantine",
    "spec_file": "spec.toml",
    "tasks.rl.alone": "tasks.rl.local_rollout",
    "tasks.rl.harvest": "tasks.rl.episode_buffer",
    "tasks.rl.reasoning": "tasks.rl.environments.reasoning",
    "tasks.rl.tools": "tasks.rl.environments.tools",
    # Current module and old name: new name, with its module if that is another one.
    "compress.quantize:Bf16": "compress.bf16:Bf16",
    "compress.quantize:BlockInt": "compress.block_int:BlockInt",
    "compress.quantize:Float32": "compress.float32:Float32",
    "learn.inner_loop:BF16_MIN_PARAMETERS": "learn.mixed_precision:BF16_MIN_PARAMETERS",
    "learn.inner_loop:bf16_is_faster": "learn.mixed_precision:bf16_is_faster",
    "node:LOSS_SMOOTHING": "protocol.learning.learner:LOSS_SMOOTHING",
    "node:NO_HEAD": "protocol.presence.heartbeats:NO_HEAD",
    "node:UNSAVED": "strategies.gossip.strategy:UNSAVED",
    "optim.merge:NEGLIGIBLE_NORM": "optim.rda:NEGLIGIBLE_NORM",
    "optim.mixing:DILOCO": "strategies.gossip.factors:DILOCO",
    "optim.mixing:Factors": "strategies.gossip.factors:Factors",
    "optim.mixing:GLOBAL_M1": "strategies.gossip.factors:GLOBAL_M1",
    "optim.mixing:GLOBAL_M1_LOCAL_M2": "strategies.gossip.factors:GLOBAL_M1_LOCAL_M2",
    "optim.mixing:PAIRWISE": "strategies.gossip.factors:PAIRWISE",
    "pacing.calibration:Answer": "LatencySample",
    "protocol.backoff:Pauses": "Backoff",
    "protocol.membership:VOICES_MAX": "SAMPLE_MAX",
    "protocol.register:Pursuit": "PendingCatchUp",
    "protocol.register:Register": "FragmentProgress",
    "protocol.state:AT_ONCE_MAX": "strategies.quorum.state:AT_ONCE_MAX",
    "protocol.state:DEAD_ENDS_MAX": "strategies.quorum.state:DEAD_ENDS_MAX",
    "protocol.state:DRAWINGS_KEPT": "strategies.quorum.state:DRAWINGS_KEPT",
    "protocol.state:NET_STEP_SMOOTHING": "protocol.state_parts:NET_STEP_SMOOTHING",
    "protocol.state:NUM_DEPUTIES": "strategies.quorum.state:NUM_DEPUTIES",
    "protocol.state:NodeState": "strategies.quorum.state:QuorumState",
    "protocol.state:Post": "Lease",
    "protocol.state:REST_MAX_S": "strategies.quorum.state:REST_MAX_S",
    "protocol.wire:PROTOCOL_VERSION": "PROTOCOL_VERSION_MIN",
    "registry:DATA_TASKS": "spec.task_tables:DATA_TASKS",
    "registry:DataTaskName": "spec.task:DataTaskName",
    "registry:TASKS": "spec.task_tables:TASKS",
    "registry:TaskEntry": "spec.task_tables:TaskEntry",
    "rollout.policy:cast": "models.presets:cast",
    "rollout.verify:Referee": "TieBreaker",
    "simulation.byzantine:Forger": "InvalidRecordSender",
    "simulation.byzantine:Liar": "InvalidSender",
    "simulation.handlers:Errands": "ActionHandlers",
    "simulation.learner:LearnerModel": "simulation.machine:LearnerModel",
    "simulation.world:DRIFT": "simulation.runtime:DRIFT",
    "spec.run:TRAJECTORY_TOKENS_MAX": "spec.rl:TRAJECTORY_TOKENS_MAX",
    "strategies.gossip.below_quorum:Fallback": "BelowQuorum",
    "strategies.gossip.below_quorum:Stage": "BlendStage",
    "strategies.gossip.pair_exchange:Links": "PairExchanges",
    "strategies.gossip.rounds:MixEvent": "protocol.events:MixEvent",
    "strategies.gossip.rounds:REPLACED": "strategies.gossip.transfer:REPLACED",
    "strategies.gossip.rounds:Stage": "GossipStage",
    "strategies.gossip.topology:GossipPlan": "protocol.mixing_plan:GossipPlan",
    "strategies.gossip.topology:Topology": "protocol.mixing_plan:Topology",
    "strategies.quorum.contributor:hand_over": "protocol.learning.learner:hand_over",
    "strategies.quorum.contributor:learner_started": "protocol.learning.learner:learner_started",
    "strategies.quorum.contributor:steps_done": "protocol.learning.learner:steps_done",
    "strategies.quorum.follower:ANSWER_S": "protocol.state_fetcher:ANSWER_S",
    "strategies.quorum.follower:PURSUITS_MAX": "protocol.state_fetcher:CATCH_UPS_MAX",
    "strategies.quorum.round:Stage": "RoundStage",
    "strategies.quorum.synchronizer:IMPATIENT_MIN_S": "strategies.quorum.timing:IMPATIENT_MIN_S",
    "strategies.quorum.synchronizer:INVITED_FROM": "strategies.quorum.timing:INVITED_FROM",
    "strategies.quorum.synchronizer:WITNESSES_MAX": "TIMEOUT_SAMPLE_MAX",
    "tasks.rl.checks:Rulebook": "RolloutConfig",
    "tasks.rl.checks:story": "check_transcript",
    "tasks.rl.dispatch.concurrency:Window": "ConcurrencyLimit",
    "tasks.rl.dispatch.reputation:Record": "WorkerRecord",
    "tasks.rl.dispatch.reputation:Standing": "WorkerReputation",
    "tasks.rl.dispatch.share_assignment:Dealing": "ShareAssignment",
    "tasks.rl.dispatch.share_assignment:Learner": "ShareRecipient",
    "tasks.rl.dispatch.timeout:Waiting": "DispatcherTimeout",
    "tasks.rl.dispatch.trajectories:Stage": "TrajectoryStage",
    "tasks.rl.environments.tools:calculator": "tasks.rl.environments.calculator:calculator",
    "tasks.rl.environments.tools:sums_with_calculator": (
        "tasks.rl.environments.calculator:sums_with_calculator"
    ),
    "tasks.rl.environments:Guess": "tasks.rl.environments.guess:Guess",
    "tasks.rl.environments:Sums": "tasks.rl.environments.sums:Sums",
    "tasks.rl.episode_buffer:Harvest": "EpisodeBuffer",
    "tasks.rl.shares:Lesson": "ShareResult",
    # Current class and old member: new member, the path to it from an instance, or a stand-in
    # from another module.
    "node:Node.fallback": "strategy.below_quorum",
    "node:Node.follower": "strategy.fetcher",
    "node:Node.gossiper": "strategy.gossiper",
    "node:Node.synchronizer": "strategy.synchronizer",
    "protocol.membership:Membership.voices": "recent_heartbeats",
    "protocol.state_fetcher:StateFetcher.look_around": "poll",
    "protocol.state_fetcher:StateFetcher.of_no_use": "back_off",
    "spec.run:RunSpec.autoscales": "rounds.autoscales",
    "spec.run:RunSpec.can_autoscale": "rounds.can_autoscale",
    "spec.run:RunSpec.has_forecast": "rounds.has_forecast",
    "spec.run:RunSpec.needs_protocol_3": "spec._compat:needs_protocol_3",
    "spec.run:RunSpec.needs_protocol_8": "spec._compat:needs_protocol_8",
    "spec.run:RunSpec.overlaps_merges": "rounds.overlaps_merges",
    "spec.run:RunSpec.plans_rounds": "rounds.are_planned",
    "spec.run:RunSpec.protocol_version_with": "spec._compat:protocol_version_with",
    "spec.run:RunSpec.rounds_protocol_version": "spec._compat:rounds_protocol_version",
    "spec.run:RunSpec.scales_outer_only": "rounds.scales_outer_only",
    "spec.run:RunSpec.steers_learners": "spec._compat:steers_learners",
    "spec.run:RunSpec.stores_momentum": "rounds.stores_momentum",
    # This one is added by way of `spec.run`, because `spec._compat` imports `spec.sync`.
    "spec.run:SyncSpec.has_newer_rules": "spec._compat:has_newer_rules",
    "strategies.gossip.rounds:Gossiper.look_around": "poll",
    "strategies.quorum.state:QuorumState.is_of_use": "is_eligible",
    "strategies.quorum.state:QuorumState.post": "synchronizer_of",
    "strategies.quorum.state:QuorumState.review_posts": "review_leases",
    "strategies.quorum.synchronizer:Synchronizer.look_around": "poll",
    "strategies.quorum.synchronizer:Synchronizer.look_for_posts": "update_owned",
    "strategies.quorum.synchronizer:Synchronizer.lose_patience": "check_timeout",
    "strategies.quorum.synchronizer:Synchronizer.pass_over": "skip_synchronizer",
    "tasks.base:Task.lessons": "conventions",
    "tasks.rl.checks:Reason.WRONG_STORY": "WRONG_TRANSCRIPT",
    "tasks.rl.dispatch.reputation:WorkerReputation.dawdled": "timed_out",
    "tasks.rl.shares:Shares.learnt": "record_step",
    "tasks.rl.shares:Shares.stand_on": "set_version",
}
"""The new name for each old one. Modules are named without the leading `p2pdiloco.`."""

MOVED_IN_DAEMON = {
    # A package takes its modules along, except those that have a row of their own.
    "attach": "workflows.attach",
    "bootstrap_peer": "owner.bootstrap_peer",
    "bootstrap_peer.evaluation_child": "owner.bootstrap_peer.evaluation.evaluation_child",
    "cli.drafting": "owner.drafting",
    "cli.drafting.column_questions": "training.column_choice.column_questions",
    "cli.drafting.columns": "training.column_choice.columns",
    "cli.options.draft_options": "owner.drafting.options",
    "demo": "workflows.demo",
    "doctor": "workflows.doctor",
    "export": "workflows.export",
    "learner": "training.learner",
    "learner.process": "training.learner.child.process",
    "limits.estimates": "training.memory.estimates",
    "limits.resources": "training.memory.resources",
    "node": "member",
    "preflight": "owner.preflight",
    "provision": "member.provision",
    "rl": "training.rl",
}
"""The daemon is internal. But programs have imported some modules of 0.6.0, and a daemon that runs
during an upgrade starts its children by their old names."""

MOVED_IN_BOOTSTRAP = {"libp2p.streams": "libp2p.transport.streams"}

_ROOT = "p2pdiloco."
_TABLES = {
    "p2pdiloco": RENAMED,
    "p2pdiloco_bootstrap": MOVED_IN_BOOTSTRAP,
    "p2pdiloco_daemon": MOVED_IN_DAEMON,
}


class OldNameFinder(MetaPathFinder):
    """Finds a module by its old name, and has old names added to the modules that had them."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        successor = _successor(fullname)
        if successor:
            return ModuleSpec(fullname, _SuccessorLoader(successor), origin=successor)
        if not fullname.startswith(_ROOT):
            return None
        # The name is a current one. Python's own finders take it unless the module has old names.
        spec = PathFinder.find_spec(fullname, path) if _old_names(fullname) else None
        if spec and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _AliasingLoader(fullname, spec.loader.path)
        return spec


class _SuccessorLoader(Loader):
    """Loads an old module by putting its successor in its place."""

    def __init__(self, successor: str) -> None:
        self._successor = successor

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(self._successor)

    def get_code(self, fullname: str) -> CodeType:
        """Returns what `python -m` executes for the old name, which runs the successor."""
        call = f"runpy.run_module({self._successor!r}, run_name=__name__, alter_sys=True)"
        return compile(f"import runpy; {call}", fullname, "exec")


class _AliasingLoader(SourceFileLoader):
    """Loads a current module, and then adds the old names to it and to its classes."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        for old, new in _old_names(self.name).items():
            class_name, _, name = old.rpartition(".")
            owner = getattr(module, class_name) if class_name else module
            if class_name and ":" in new:
                setattr(owner, name, resolve_name(_ROOT + new))
            elif ":" in new:  # Resolved on use, because the other module may import this one.
                vars(module)["__getattr__"] = partial(_moved_out, self.name)
            elif hasattr(owner, new):
                setattr(owner, name, getattr(owner, new))
                if isinstance(owner, EnumType):
                    # A lookup such as `Reason["OLD"]` reads this map, not the attributes.
                    owner._member_map_[name] = getattr(owner, new)
            else:
                # The class lacks the new name, because that is a path from an instance.
                setattr(owner, name, property(partial(_follow, new)))


def _successor(fullname: str) -> str | None:
    """Returns the new name of a module that has moved, by itself or with its package."""
    root, _, name = fullname.partition(".")
    if not name or root not in _TABLES:
        return None
    if name in _TABLES[root]:
        return f"{root}.{_TABLES[root][name]}"
    package, _, module = fullname.rpartition(".")
    new_package = _successor(package)
    if new_package and find_spec(f"{new_package}.{module}"):
        return f"{new_package}.{module}"
    return None


def _old_names(module: str) -> dict[str, str]:
    """Returns the new name for each old name of this module and of its classes' members."""
    prefix = f"{module.removeprefix(_ROOT)}:"
    return {old.removeprefix(prefix): new for old, new in RENAMED.items() if old.startswith(prefix)}


def _moved_out(module: str, name: str) -> object:
    """Returns an object that has moved to another module. It serves as a module's `__getattr__`.

    It also provides `__all__`, so that `import *` includes the old names.
    """
    if name == "__all__":
        names = [*vars(sys.modules[module]), *_old_names(module)]
        return [each for each in names if each.isidentifier() and not each.startswith("_")]
    new = _old_names(module).get(name)
    if new:
        return resolve_name(_ROOT + new)
    raise AttributeError(f"module {module!r} has no attribute {name!r}")


def _follow(path: str, instance: object) -> object:
    """Returns the attribute of `instance` at a dotted path, or None if a part of it is missing.

    For example, the strategy of a node that merges has no gossiper.
    """
    value = instance
    for name in path.split("."):
        value = getattr(value, name, None)
    return value


sys.meta_path.insert(0, OldNameFinder())
