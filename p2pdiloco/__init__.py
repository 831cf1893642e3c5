"""Trains one model together over ordinary links: the part that decides and computes.

The names exported here are the public API (docs/reference/api.md). Each is imported on first use.
Those that attach a script or read a run file do I/O, so they live in the daemon's package.

Begin with `spec/`, which says what a run trains and how. `node.py` is a member's state machine: it
is built from `protocol/`, and leaves the merges to one of the `strategies/`. Their arithmetic is in
`optim/`. ARCHITECTURE.md has a map of all packages.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from p2pdiloco import _torchscript  # noqa: F401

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
    from p2pdiloco_daemon.workflows.attach.callback import SwarmCallback as SwarmCallback
    from p2pdiloco_daemon.workflows.attach.owner import new_run as new_run
    from p2pdiloco_daemon.workflows.attach.spec_files import parse_spec as parse_spec
    from p2pdiloco_daemon.workflows.attach.spec_files import read_spec_file as read_spec_file
    from p2pdiloco_daemon.workflows.attach.swarm import Swarm as Swarm
    from p2pdiloco_daemon.workflows.attach.swarm import attach as attach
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
        "p2pdiloco_daemon.workflows.attach.callback": ["SwarmCallback"],
        "p2pdiloco_daemon.workflows.attach.owner": ["new_run"],
        "p2pdiloco_daemon.workflows.attach.spec_files": ["parse_spec", "read_spec_file"],
        "p2pdiloco_daemon.workflows.attach.swarm": ["Swarm", "attach"],
    }
    __all__ = [name for names in _EXPORTS.values() for name in names]

    def __getattr__(name):
        for module, names in _EXPORTS.items():
            if name in names:
                return getattr(import_module(module, __name__), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__():
        return [*globals(), *__all__]
