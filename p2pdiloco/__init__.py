"""Trains one model together over ordinary links: the part that decides and computes.

The names exported here are the public API (docs/reference/api.md). Each is imported on first use.
Those that attach a script do I/O, so they live in the daemon's package.

_compat      Keeps the names of earlier releases working after a move or a rename.
bandwidth/   Measures the uplink, and shares it out.
compress/    Codecs that turn outer gradients into bytes and back.
data/        Turns users' files into training examples: readers, shards and streams.
display      Formats ids, durations and untrusted text for logs, terminals and pages.
errors       The error tree.
export/      Writes a run's results: checkpoint, GGUF file and model card.
files/       Rules for the files that a spec or its data names.
learn/       The inner loop and the evaluation of a local model.
limits/      The user's limits on a node, and when they pause it.
models/      Models: presets, checkpoints, adapters, and how they fit a machine.
node         The node: one state machine from events to actions.
optim/       Tensor maths of the outer loop; each formula with its paper.
pacing/      When a sync is due, and how long a busy machine may defer it.
protocol/    Pure state machines: events in, actions out, time as an argument.
recipes/     The settings that new runs get.
registry     The merge rules, codecs, optimizers, environments and tasks that a spec can name.
rollout/     Batched generation whose tokens anyone can verify.
simulation/  Runs the production protocol code in virtual time.
spec/        The run spec: what a run trains and how.
strategies/  Strategies that combine learners.
tasks/       What a run learns.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from p2pdiloco import _compat  # noqa: F401

if TYPE_CHECKING:
    from p2pdiloco.compress.codec import decode as decode
    from p2pdiloco.compress.codec import encode as encode
    from p2pdiloco.errors import P2PDilocoError as P2PDilocoError
    from p2pdiloco.errors import PayloadError as PayloadError
    from p2pdiloco.errors import UserError as UserError
    from p2pdiloco.learn.inner_loop import InnerLoop as InnerLoop
    from p2pdiloco.learn.text import TextStream as TextStream
    from p2pdiloco.learn.text import open_text as open_text
    from p2pdiloco.models.presets import build_model as build_model
    from p2pdiloco.models.presets import embedding_names as embedding_names
    from p2pdiloco.models.presets import parameter_shapes as parameter_shapes
    from p2pdiloco.optim.fragments import Fragment as Fragment
    from p2pdiloco.optim.fragments import plan_fragments as plan_fragments
    from p2pdiloco.optim.merge import merge as merge
    from p2pdiloco.optim.merge import token_weight as token_weight
    from p2pdiloco.optim.outer import nesterov_step as nesterov_step
    from p2pdiloco.spec import RunSpec as RunSpec
    from p2pdiloco.spec.toml import parse_spec as parse_spec
    from p2pdiloco.spec.toml import read_spec_file as read_spec_file
    from p2pdiloco_daemon.attach.callback import SwarmCallback as SwarmCallback
    from p2pdiloco_daemon.attach.owner import new_run as new_run
    from p2pdiloco_daemon.attach.swarm import Swarm as Swarm
    from p2pdiloco_daemon.attach.swarm import attach as attach
else:
    _EXPORTS = {
        ".compress.codec": ["decode", "encode"],
        ".errors": ["P2PDilocoError", "PayloadError", "UserError"],
        ".learn.inner_loop": ["InnerLoop"],
        ".learn.text": ["TextStream", "open_text"],
        ".models.presets": ["build_model", "embedding_names", "parameter_shapes"],
        ".optim.fragments": ["Fragment", "plan_fragments"],
        ".optim.merge": ["merge", "token_weight"],
        ".optim.outer": ["nesterov_step"],
        ".spec": ["RunSpec"],
        ".spec.toml": ["parse_spec", "read_spec_file"],
        "p2pdiloco_daemon.attach.callback": ["SwarmCallback"],
        "p2pdiloco_daemon.attach.owner": ["new_run"],
        "p2pdiloco_daemon.attach.swarm": ["Swarm", "attach"],
    }
    __all__ = [name for names in _EXPORTS.values() for name in names]

    def __getattr__(name):
        for module, names in _EXPORTS.items():
            if name in names:
                return getattr(import_module(module, __name__), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__():
        return [*globals(), *__all__]
