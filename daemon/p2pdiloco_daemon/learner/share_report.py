"""Accumulates the results of the shares that an rl learner has processed."""

from dataclasses import dataclass, field

from p2pdiloco_daemon.learner.learner import ShareProcessed
from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.status.curve import Curve


@dataclass
class ShareReport(view.Learning):
    rewards: Curve = field(default_factory=Curve)

    def take(self, share: ShareProcessed) -> None:
        self.step = share.step
        self.drift = share.drift if share.num_learnt_from else None
        self.episodes += share.num_episodes
        self.learnt_from += share.num_learnt_from
        self.dropped += share.num_dropped
        self.failed += share.num_failed
        if share.num_failed < share.num_episodes:
            self.reward = share.reward
            self.rewards.add(share.step, share.reward)
        else:
            self.reward = None

    def status(self) -> view.Learning:
        return view.snapshot(view.Learning, self)
