"""The task `rl`: GRPO on the episodes that the swarm rolls out."""

from transformers import PreTrainedModel

from p2pdiloco.models.memory.fit import Fit
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.planning.evaluation import HeldOutSize
from p2pdiloco.tasks.base import Task
from p2pdiloco.tasks.rl.loop import RlLoop, shares_of


class RlTask(Task):
    """The RL task. It has no held-out loss: a rollout worker evaluates its models by reward."""

    def trainer(self, model: PreTrainedModel, node_key: str, device: str, fit: Fit) -> RlLoop:
        return RlLoop(model, shares_of(self.spec), self.spec, fragments_of(self.spec), device, fit)

    def held_out_size(self) -> HeldOutSize:
        """The held-out tasks are always played together, so they count as a single example."""
        return HeldOutSize(num_standard=1, num_examples=1)
