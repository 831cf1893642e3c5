"""An RL node of a real model's size on the null GPU, and the memory that each part of a step takes.

One process plans as a node's learner does, and then does the node's work in turn: it generates with
all rows, plays held-out tasks beside the turns, and learns. Every trajectory
has the run's greatest length. Only small tensors get values, so all logits are equal. That is the
worst case for sampling, and every draft is accepted.
"""

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import torch
from pydantic import BaseModel
from transformers import PreTrainedModel

from benchmarks.harness.devices.null_steps import without_values
from benchmarks.harness.null_gpu.cards import Card, environment
from p2pdiloco.learn import inner_loop
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.hardware.accelerators import activate
from p2pdiloco.models.memory.fit import Fit
from p2pdiloco.models.presets import parameter_shapes
from p2pdiloco.models.sharing import view_of, with_own_weights
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.recipes import fine_tuning, with_defaults
from p2pdiloco.recipes.drafts import for_rl
from p2pdiloco.rollout.backend import Backend
from p2pdiloco.rollout.engine import Limits
from p2pdiloco.rollout.engines import open_engine
from p2pdiloco.rollout.request import Request
from p2pdiloco.rollout.sampling import Sampling
from p2pdiloco.rollout.suffix import SuffixDrafter
from p2pdiloco.spec import AdapterSpec, DataSpec, RunSpec
from p2pdiloco.spec.rl import ROWS_MAX
from p2pdiloco.tasks.rl.episodes import Answer, Episode
from p2pdiloco.tasks.rl.loop import RlLoop, shares_of
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.owner.preflight.language_model import sketch_rl_run
from p2pdiloco_daemon.owner.preflight.machines import machines_in_4bit
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.training.learner.fitting import choose_fit
from p2pdiloco_daemon.training.learner.messages import Start
from p2pdiloco_daemon.training.memory.worker_needs import plan_worker
from p2pdiloco_daemon.training.rollout_backends import TORCH

SMALL_NUMEL_MAX = 1 << 14
TOKENS_LEFT = 256
"""The room that the longest row has left when it begins."""
PROMPT_TOKENS = 40
NUM_DECODING_PASSES = 4
NUM_EPISODES = 4
"""The episodes of a share. Each of its two inner steps then has a pass of the largest size."""


class Case(BaseModel):
    base: Path
    length: int
    card: Card


class Outcome(BaseModel):
    fit: Fit
    num_rows: int
    """The most trajectories that were generated at once."""
    peak_bytes: dict[str, int]
    """The peak of the tensors in each part of the work."""
    allocator_bytes: int
    """The peak of what the allocator has taken from the card, loading included."""
    num_out_of_memory: int


def run_of(base: Path, length: int, loads_in_4bit: bool | None = None) -> RunSpec:
    """Returns the run that `train --task rl` makes, without its files.

    Unless `loads_in_4bit` is given, that is chosen as `train` chooses it.
    """
    pretrained = fine_tuning("run", str(base), DataSpec(), AdapterSpec(), length)

    def sketch(load_in_4bit: bool) -> RunSpec:
        draft = with_defaults(for_rl(pretrained, load_in_4bit=load_in_4bit))
        return sketch_rl_run(Inputs(draft, base))

    if loads_in_4bit is None:
        loads_in_4bit = bool(machines_in_4bit(sketch(False)))
    return sketch(loads_in_4bit)


def run(case: Case) -> Outcome:
    """Does the node's work in a new process. Raises an error if that ends."""
    child = subprocess.run(
        [sys.executable, "-c", f"from {__name__} import _serve; _serve()"],
        input=case.model_dump_json().encode(),
        stdout=subprocess.PIPE,
        env=os.environ | environment(case.card, numel_max=SMALL_NUMEL_MAX),
        check=True,
    )
    return Outcome.model_validate_json(child.stdout)


def _serve() -> None:
    quiet_libraries()
    case = Case.model_validate_json(sys.stdin.read())
    spec = run_of(case.base, case.length)
    with without_values(), patch.object(inner_loop, "objection_to_trees", return_value=None):
        outcome = _Node(spec).work()
    sys.stdout.write(outcome.model_dump_json())


class _Node:
    def __init__(self, spec: RunSpec) -> None:
        activate("cuda", is_exact=True)
        self._length = spec.data.sequence_length
        choice = choose_fit(spec, Start("", "", "node", "cuda", 1, worker=TORCH))
        self._plan = plan_worker(spec, choice.device, choice.fit, TORCH)
        self._peak_bytes: dict[str, int] = {}
        self._allocator_bytes = 0
        with self._measuring("loading"):
            model = _load(spec, choice.fit)
            fragments = plan_fragments(parameter_shapes(model), 1, ())
            shares = shares_of(spec)
            self._learner = RlLoop(model, shares, spec, fragments, "cuda", choice.fit)
            self._model = view_of(model)
            self._engine = self._new_engine(self._plan.cache_bytes)

    def work(self) -> Outcome:
        plan = self._plan
        engine = self._engine
        self._learn(step=0)  # This makes the gradients and moments.
        with self._measuring("generating"):
            engine.limit_cache(plan.cache_bytes)
            num_rows = self._generate(engine)
        with self._measuring("evaluating"):
            engine.limit_cache(plan.evaluating_cache_bytes)
            self._decode(engine)
            self._generate(self._new_engine(plan.held_out_cache_bytes))
        with self._measuring("learning"):
            self._learn(step=1)
        return Outcome(
            fit=self._learner.fit,
            num_rows=num_rows,
            peak_bytes=self._peak_bytes,
            allocator_bytes=self._allocator_bytes,
            num_out_of_memory=torch.cuda.memory_stats()["num_ooms"],
        )

    @contextmanager
    def _measuring(self, part: str) -> Iterator[None]:
        torch.cuda.reset_peak_memory_stats()
        yield
        self._peak_bytes[part] = torch.cuda.max_memory_allocated()
        self._allocator_bytes = max(self._allocator_bytes, torch.cuda.max_memory_reserved())

    def _new_engine(self, cache_bytes: int) -> Backend:
        policy = with_own_weights(self._model, torch.bfloat16)
        limits = Limits(cache_bytes=cache_bytes, num_rows_max=ROWS_MAX)
        drafter = SuffixDrafter()
        drafter.learn([0] * self._length)
        return open_engine(policy, limits, time.perf_counter, drafter=drafter)

    def _generate(self, engine: Backend) -> int:
        """Fills all rows, one of them nearly to its end. Returns how many are running."""
        for index in range(ROWS_MAX):
            num_tokens = PROMPT_TOKENS if index else self._length - TOKENS_LEFT
            name = str(index)
            request = Request(
                id=name,
                trajectory=name,
                prompt=(index + 1,) * num_tokens,
                num_tokens_max=self._length - num_tokens,
                sampling=Sampling(),
            )
            engine.submit(request)
        return self._decode(engine)

    def _decode(self, engine: Backend) -> int:
        """Steps until all running requests have decoded for a few passes."""
        num_passes = 0
        while num_passes < NUM_DECODING_PASSES:
            num_passes += len(engine.step()) >= engine.num_running
        return engine.num_running

    def _learn(self, step: int) -> None:
        """Trains on a share, beside the rows that a straggler or the chat box may keep in use."""
        self._engine.limit_cache(self._plan.learning_cache_bytes)
        if self._engine.has_work:
            self._engine.step()
        shares = self._learner.shares
        shares.set_version(step)
        shares.add(step, [self._episode(step, index) for index in range(NUM_EPISODES)])
        while shares.has_part:
            assert self._learner.step().tokens
        assert not self._learner.remarks, self._learner.remarks

    def _episode(self, step: int, index: int) -> Episode:
        num_generated = self._length - PROMPT_TOKENS
        return Episode(
            step=step,
            trajectory=index,
            tokens=(1,) * PROMPT_TOKENS + (2 + index,) * num_generated,
            answers=(Answer(PROMPT_TOKENS, (0.0,) * num_generated, (step,) * num_generated),),
            reward=index % 2,
        )


def _load(spec: RunSpec, fit: Fit) -> PreTrainedModel:
    assert spec.adapter
    model = load_checkpoint(
        str(spec.model.checkpoint), fit.precision, "cuda", is_reproducible=spec.loads_in_4bit
    )
    add_adapter(model, spec.adapter, spec.seed)
    return model
