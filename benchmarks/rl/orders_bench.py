"""The run of `p2pdiloco demo --task agent`, for `benchmarks.rl.race` and `benchmarks.rl.step_size`.

An agent learns to answer questions about orders with two chained tool calls. A folder keeps its
warm start, from which all arms and seeds begin.
"""

import asyncio
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from transformers import PreTrainedModel

from benchmarks.harness.launchers import EXECUTED
from benchmarks.harness.rl.response_template import RESPONSE_TEMPLATE
from benchmarks.harness.swarm import Swarm
from benchmarks.rl import two_nodes
from benchmarks.rl.lockstep import Lockstep
from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import ModelSpec, RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.owner.drafting.spec_file import write_draft
from p2pdiloco_daemon.owner.preflight.signing import prepare_run
from p2pdiloco_daemon.storage.genesis_states import genesis_anchors
from p2pdiloco_daemon.training.rl.held_out import play_unseen
from p2pdiloco_daemon.training.rl.user_code.contents import TRAINING
from p2pdiloco_daemon.workflows.demo import orders
from p2pdiloco_daemon.workflows.demo.options import CHAT_MODEL
from p2pdiloco_daemon.workflows.demo.warm_start import write_warm_start


class Bench:
    """The warm start, and a run that is built from it to tell training rows from held-out ones."""

    def __init__(self, folder: Path, seed: int) -> None:
        self._warm_start = folder.resolve() / orders.WARM_START
        if not self._warm_start.exists():
            write_warm_start(CHAT_MODEL, self._warm_start)
        orders.write_orders_task(folder)
        owner, draft = Identity.load_or_create(folder / "owner.key"), orders.orders_draft()
        self._directory = folder / "run"
        self._run = asyncio.run(
            prepare_run(with_defaults(draft), owner, self._directory, folder)
        ).spec
        self._files = RunFiles.in_directory(self._directory)
        model = ModelSpec(checkpoint=str(self._warm_start))
        self._draft = draft.model_copy(update={"seed": seed, "model": model})

    @property
    def spec(self) -> RunSpec:
        """The signed run, with the seed of this bench."""
        return self._run.model_copy(update={"seed": self._draft.seed})

    @contextmanager
    def running(self) -> Iterator[Swarm]:
        """Yields the run's swarm, which has no members yet."""
        with tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-") as name:
            write_draft(Path(name, "run.toml"), self._draft)
            orders.write_orders_task(Path(name))
            with Swarm(Path(name), spec=None, launcher=EXECUTED) as swarm:
                yield swarm

    def train_with_trl(self, num_steps: int, goal: two_nodes.Goal) -> two_nodes.Trained:
        from benchmarks.rl import grpo_baseline  # the other arms need no TRL

        spec, tokenizer = with_defaults(self._draft), load_tokenizer(str(self._warm_start))
        tokenizer.response_template = RESPONSE_TEMPLATE
        prompts = self._files.task / f"{TRAINING}.jsonl"
        with tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-") as folder:
            code = Path(shutil.copy(self._files.code, folder))
            return grpo_baseline.train(spec, code, prompts, num_steps, tokenizer, goal)

    def lockstep(self, spec: RunSpec) -> Lockstep:
        [genesis] = genesis_anchors(self._directory, spec)
        return Lockstep(spec, self._files, genesis)

    def unseen(self, model: PreTrainedModel, num_tasks: int) -> float:
        """Returns the model's mean reward on so many held-out tasks, at temperature 1."""
        return play_unseen(self._run, self._files, model, num_tasks).reward
