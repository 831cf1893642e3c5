"""`p2pdiloco demo`: lets several nodes on this machine train one model together.

This module writes the demo's spec and data, and `workflows/demo/script.py` runs `train` and `join`
on them. A directory that already has a spec resumes its demo.

Two modules supply RL tasks: `reading` has the questions of `--task rl`, and `orders` has those of
`--task agent`, which are about a shop's orders. Before the run begins, the agent is warm-started on
demonstrations, which teach it to write tool calls.
"""

import asyncio
import json
import os
import shutil
import sys
import tempfile
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco.spec import (
    VISION_PRESETS,
    AdapterSpec,
    DataSpec,
    InnerSpec,
    ModelSpec,
    OuterSpec,
    RlSpec,
    RunSpec,
    SyncSpec,
)
from p2pdiloco.spec.toml import with_keys
from p2pdiloco_daemon.network.ports import require_free
from p2pdiloco_daemon.owner.drafting.choices import vision_draft
from p2pdiloco_daemon.owner.drafting.locations import checkpoint_of, data_of
from p2pdiloco_daemon.owner.drafting.model_facts import inspect_checkpoint
from p2pdiloco_daemon.owner.drafting.run_draft import pretrained_draft
from p2pdiloco_daemon.owner.drafting.spec_file import write_draft
from p2pdiloco_daemon.storage.directories import data_directory, make_private
from p2pdiloco_daemon.storage.files import locked_scratch, remove_killed_scratch
from p2pdiloco_daemon.system.output import require_output
from p2pdiloco_daemon.system.processes.forkserver import COMMANDS, running_forkserver
from p2pdiloco_daemon.workflows.demo import orders, reading
from p2pdiloco_daemon.workflows.demo.options import CHAT_MODEL, NODES_MAX, DemoOptions
from p2pdiloco_daemon.workflows.demo.outcome import report
from p2pdiloco_daemon.workflows.demo.sample_data import write_digits, write_word_problems
from p2pdiloco_daemon.workflows.demo.script import (
    SPEC_FILE,
    claim_demo_directory,
    run_demo,
)
from p2pdiloco_daemon.workflows.demo.warm_start import NUM_DEMONSTRATIONS, write_warm_start

_SYNC: dict[str, dict[str, object]] = {
    "quorum": {"strategy": "quorum"},
    "gossip": {"strategy": "gossip"},
    "factored": {"strategy": "factored", "quorum": 2, "num_fragments": 1},
    "diloco": {"strategy": "diloco", "num_fragments": 1},
}
"""The sync settings of a new demo, by strategy."""

GUESSING = RunSpec(
    name="demo",
    data=DataSpec(sequence_length=96),
    inner=InnerSpec(learning_rate=2e-3, warmup_steps=10, weight_decay=0.0),
    outer=OuterSpec(learning_rate=1.0, momentum=0.0),
    sync=SyncSpec(num_fragments=1, inner_steps=4),
    rl=RlSpec(),
)
"""The draft of `--task rl --preset tiny`, in which a new model learns to guess a number."""


_WORD_PROBLEMS = DataSpec(source="files", paths=("word-problems.jsonl",))
_DIGITS = DataSpec(source="files", paths=("digits",))
_UNFINISHED = ".unfinished-warm-start-"
"""The prefix of the temporary folder in which the task agent is prepared."""


def run(options: DemoOptions) -> int:
    """Runs `train`, and several nodes that `join` it on this machine.

    Each is a process of its own with its own identity, learner and status page. They train a small
    language model on the King James Bible, or what --task names. Kill one while it runs: the others
    continue. Ctrl-C ends the demo cleanly and prints the result; press it again to break that off.

    Example: p2pdiloco demo --nodes 2 --minutes 5
    """
    for port in range(options.port, options.port + options.nodes):
        require_free("127.0.0.1", port, "--port")
    is_temporary = options.dir is None
    work = _prepare_directory(options)
    checkpoint = (work.parent if is_temporary else work) / "checkpoint"
    os.environ.update(OMP_NUM_THREADS="1", GOMP_SPINCOUNT="0")  # the same as in `join`
    try:
        with running_forkserver(COMMANDS) as forkserver:  # One import of torch serves all commands.
            outcome = asyncio.run(run_demo(options, work, checkpoint, forkserver))
    except KeyboardInterrupt, asyncio.CancelledError:  # Aborted, so nobody needs the logs.
        if is_temporary:
            shutil.rmtree(work)
        raise
    has_succeeded = outcome["anchors_identical"]
    if is_temporary and has_succeeded:
        shutil.rmtree(work)
    else:
        print(f"logs and directories of the nodes: {work}", file=sys.stderr)
    print(json.dumps(outcome) if options.json else "\n".join(report(outcome)).rstrip())
    require_output()
    return 0 if has_succeeded else 1


def _draft(options: DemoOptions) -> RunSpec | None:
    """Returns the draft that the options describe, or None if no option describes a run."""
    strategy = options.strategy
    task = options.task
    preset = options.preset
    if task == "vision" or (task is None and preset in VISION_PRESETS):
        data = data_of([options.data], None) if options.data else _DIGITS
        model = (
            inspect_checkpoint(options.model, None, must_settle=False) if options.model else None
        )
        draft = vision_draft("demo", model, preset, data, None)
        return _with_strategy(draft, strategy)
    if preset and (task in ("chat", "agent") or preset in VISION_PRESETS):
        raise UserError(f"--preset {preset} is not for --task {task}; leave out one of the two")
    if task == "chat":
        data = data_of([options.data], None) if options.data else _WORD_PROBLEMS
        draft = pretrained_draft("demo", options.model or CHAT_MODEL, data, AdapterSpec(), None)
        return _with_strategy(draft.model_copy(update={"task": "chat"}), strategy)
    if task in ("rl", "agent"):
        return _rl_draft(options)
    if options.model or options.data:
        raise UserError("--model and --data are for --task chat or vision")
    if strategy is None and task is None and preset is None:
        return None
    draft = RunSpec(name="demo", model=ModelSpec(preset=preset or "tiny"))
    return _with_strategy(draft, strategy)


def _rl_draft(options: DemoOptions) -> RunSpec:
    task = f"--task {options.task}"
    if options.strategy not in (None, "quorum"):
        raise UserError(f"{task} is learnt with --strategy quorum, got {options.strategy}")
    if options.data:
        raise UserError(f"--data is not for {task}; for prompts of your own, see `new --task rl`")
    if options.task == "agent":
        return orders.orders_draft()
    if options.preset:
        return GUESSING.model_copy(update={"model": ModelSpec(preset=options.preset)})
    return reading.reading_draft(checkpoint_of(options.model or CHAT_MODEL, None))


def _with_strategy(draft: RunSpec, strategy: str | None) -> RunSpec:
    """Returns the draft with the demo's sync settings for `strategy`, by default quorum."""
    return with_keys(draft, {"sync": _SYNC[strategy or "quorum"]}, "the demo")


def _prepare_directory(options: DemoOptions) -> Path:
    """Creates the demo's directory, by default a temporary one, and returns it.

    For a new demo it also writes the spec and any generated data, and trains the agent's warm
    start.
    """
    draft = _draft(options)
    try:
        work = _make_directory(options.dir)
        remove_killed_scratch(work, _UNFINISHED)
        continues = (work / SPEC_FILE).exists()
        if not continues and any(work.iterdir()):
            raise UserError(
                f"{work} is not empty and holds no demo; name an empty or a new directory"
            )
        if continues and draft:
            raise UserError(f"{work} holds a demo already; --strategy and --task are for a new one")
        make_private(work)
        if options.task == "agent":
            _write_agent_task(options, work)
        # Apart from the agent, only the reading task has Python code of its own.
        elif draft and draft.task_code:
            reading.write_reading_task(work)
        if not continues:
            write_draft(work / SPEC_FILE, draft or RunSpec(name="demo"))
        if draft and draft.data.paths == _WORD_PROBLEMS.paths:
            write_word_problems(work / draft.data.paths[0])
        if draft and draft.data.paths == _DIGITS.paths:
            write_digits(work / draft.data.paths[0])
        claim_demo_directory(work, NODES_MAX)
    except OSError as error:
        raise UserError(
            f"{error.filename}: cannot be used for the demo ({error.strerror}); name another --dir"
        ) from error
    return work


def _make_directory(named: Path | None) -> Path:
    """Creates and returns the directory of `--dir`, or else a new one in the data directory."""
    if named:
        named.mkdir(parents=True, exist_ok=True)
        return named.resolve()
    parent = data_directory() / "demo"
    make_private(parent)
    return Path(tempfile.mkdtemp(prefix="run-", dir=parent))


def _write_agent_task(options: DemoOptions, work: Path) -> None:
    """Trains the warm start of the task agent, and writes it and the task's files to `work`.

    They are made in a temporary folder, so a new demo can still use `work` after an interruption.
    """
    try:
        checkpoint = checkpoint_of(options.model or CHAT_MODEL, None)
        doing = f"warm start: learning to write calls from {NUM_DEMONSTRATIONS} chats ..."
        print(doing, file=sys.stderr)
        with locked_scratch(work, _UNFINISHED) as scratch:
            write_warm_start(checkpoint, scratch / orders.WARM_START)
            orders.write_orders_task(scratch)
            for path in list(scratch.iterdir()):
                path.rename(work / path.name)
    except BaseException:
        if options.dir is None:
            shutil.rmtree(work)
        raise
