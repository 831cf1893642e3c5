"""Trains an rl run on two learners that take turns in one process, with dense payloads.

Engine, inner loop, codecs, error buffers and merge are the product's. There is no daemon, so no
timing decides who learns from what.
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import fmean

import numpy as np
import torch
from transformers import PreTrainedModel

from p2pdiloco.models.run_model import set_weights
from p2pdiloco.optim.fragment_state import NO_MOMENTUM, make_state
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.replica import Replica, replica_of
from p2pdiloco.planning.link_budget import DENSE
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.protocol.signed.lineage import Contributor
from p2pdiloco.protocol.trust.merge_limits import next_norm_limit
from p2pdiloco.rollout.engine import Engine, Limits
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.rl.episodes import Episode
from p2pdiloco.tasks.rl.loop import RlLoop, shares_of
from p2pdiloco.tasks.rl.playing import play_step
from p2pdiloco.tasks.rl.rules import rl_of, rulebook_of, task_key
from p2pdiloco_daemon.storage.error_buffers import ErrorBuffer
from p2pdiloco_daemon.training.rl.user_code.task import open_rl_task
from p2pdiloco_daemon.training.shell.strategies.quorum.rounds import make_merge

NUM_LEARNERS = 2
LIMITS = Limits(cache_bytes=1 << 30)


@dataclass
class _Learner:
    name: PeerId
    loop: RlLoop
    errors: ErrorBuffer = field(default_factory=ErrorBuffer)

    def learn(self, step: int, anchor: Vector, episodes: Sequence[Episode]) -> Vector:
        self.loop.overwrite_fragment(0, anchor.copy())
        self.loop.shares.set_version(step)
        self.loop.shares.add(step, episodes)
        while self.loop.shares.has_part:
            self.loop.step()
        self.loop.read_fragment(0, local := np.empty_like(anchor))
        return local

    def offer(self, replica: Replica, round_id: RoundId, local: Vector) -> bytes:
        step, errors = round_id.version - 1, self.errors
        sent = replica.encode_with_error(0, step, local, errors.error, DENSE, errors.lookahead)
        errors.offer(round_id, self.loop.tokens[0], sent)
        return sent.payload

    @property
    def part(self) -> Contributor:
        return Contributor(self.name, self.loop.tokens[0], self.loop.steps[0])


class Lockstep:
    def __init__(self, spec: RunSpec, files: RunFiles, genesis: Vector) -> None:
        self.rewards: list[float] = []
        """The mean of each step."""
        self._task, fragments = open_task(spec, files), fragments_of(spec)
        self._spec, self._files = spec, files
        self._replica = replica_of(spec, fragments)
        self._replica.put(make_state(0, 0, genesis, NO_MOMENTUM))
        self._anchor, self._norm_limit = genesis, 0.0
        trained = self._task.model()
        self._learners = [
            _Learner(PeerId(str(index)), RlLoop(trained, shares_of(spec), spec, fragments))
            for index in range(NUM_LEARNERS)
        ]

    def train(self, num_steps: int) -> None:
        """Trains for so many further steps."""
        spec, first = self._files.localized(self._spec), len(self.rewards)
        engine = Engine(self._task.policy().eval(), LIMITS, time.process_time)
        with open_rl_task(self._spec, self._files) as task:
            for step in range(first, first + num_steps):
                engine.swap(self._weights(), step)
                episodes = play_step(engine, rulebook_of(spec, task_key(spec), step, task))
                assert not any(each.has_failed for each in episodes)
                self.rewards.append(fmean(each.reward for each in episodes))
                self._merge(step, self._learn(step, episodes))
                spent = f"{time.process_time():.0f} core-seconds"
                print(f"step {step}, {spent}, reward {self.rewards[-1]:.3f}", flush=True)

    def model(self) -> PreTrainedModel:
        """Returns a model with the weights of the newest merge."""
        set_weights(model := self._task.model(), self._spec, [self._anchor])
        return model

    def _weights(self) -> dict[str, torch.Tensor]:
        slots = self._replica.fragments[0].slots
        return {s.name: torch.tensor(self._anchor[s.span]).view(s.shape) for s in slots}

    def _learn(self, step: int, episodes: Sequence[Episode]) -> list[Vector]:
        """Deals the groups in turn, as a dispatcher does, and returns each learner's weights."""
        shares: list[list[Episode]] = [[] for _ in self._learners]
        for episode in episodes:
            shares[episode.trajectory // rl_of(self._spec).group_size % len(shares)].append(episode)
        pairs = zip(self._learners, shares, strict=True)
        return [learner.learn(step, self._anchor, share) for learner, share in pairs]

    def _merge(self, step: int, weights: Sequence[Vector]) -> None:
        replica, round_id = self._replica, RoundId(0, step + 1, 0, 0)
        pairs = zip(self._learners, weights, strict=True)
        payloads = [learner.offer(replica, round_id, local) for learner, local in pairs]
        deltas = [replica.check_contribution(0, each) for each in payloads]
        parts = [learner.part for learner in self._learners]
        merge = make_merge(replica, round_id, deltas, parts, DENSE, self._norm_limit, None)
        replica.put(merge.state)
        for learner, part in zip(self._learners, parts, strict=True):
            learner.errors = learner.errors.after(round_id, part.tokens, merge.delta, 0.0)
        if merge.norm:
            self._norm_limit = next_norm_limit(merge.norm, self._norm_limit)
        self._anchor = merge.state.anchor
