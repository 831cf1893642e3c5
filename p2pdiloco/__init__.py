"""Trains one model together over ordinary links: the part that decides and computes.

The names exported here are the public API (docs/reference/api.md). Each is imported on first use.
Those that attach a script or read a run file do I/O, so they live in the daemon's package.

Begin with `spec/`, which says what a run trains and how. `node.py` is a member's state machine: it
is built from `protocol/`, and leaves the merges to one of the `strategies/`. Their arithmetic is in
`optim/`. ARCHITECTURE.md has a map of all packages.
"""

from p2pdiloco import _torchscript  # noqa: F401
lazy from p2pdiloco.compress.codec import decode, encode
lazy from p2pdiloco.errors import P2PDilocoError, PayloadError, UserError
lazy from p2pdiloco.learn.inner_loop import InnerLoop
lazy from p2pdiloco.learn.text import TextStream, open_text
lazy from p2pdiloco.models.presets import build_model, embedding_names, parameter_shapes
lazy from p2pdiloco.optim.fragments import Fragment, plan_fragments
lazy from p2pdiloco.optim.merge import merge, token_weight
lazy from p2pdiloco.optim.outer import nesterov_step
lazy from p2pdiloco.spec import RunSpec
lazy from p2pdiloco_daemon.workflows.attach.callback import SwarmCallback
lazy from p2pdiloco_daemon.workflows.attach.owner import new_run
lazy from p2pdiloco_daemon.workflows.attach.spec_files import parse_spec, read_spec_file
lazy from p2pdiloco_daemon.workflows.attach.swarm import Swarm, attach

__all__ = [
    "Fragment",
    "InnerLoop",
    "P2PDilocoError",
    "PayloadError",
    "RunSpec",
    "Swarm",
    "SwarmCallback",
    "TextStream",
    "UserError",
    "attach",
    "build_model",
    "decode",
    "embedding_names",
    "encode",
    "merge",
    "nesterov_step",
    "new_run",
    "open_text",
    "parameter_shapes",
    "parse_spec",
    "plan_fragments",
    "read_spec_file",
    "token_weight",
]
