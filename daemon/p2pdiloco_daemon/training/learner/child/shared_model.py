"""What a learner shares with the rollout worker in its process."""

from dataclasses import dataclass
from functools import partial

import torch
from transformers import PreTrainedModel

from p2pdiloco.models.hardware.accelerators import float_type, synchronize
from p2pdiloco.models.memory.fit import product_type
from p2pdiloco.models.sharing import view_of, with_own_weights
from p2pdiloco_daemon.training.learner.child.shared_device import SharedDevice
from p2pdiloco_daemon.training.learner.fitting import Choice


@dataclass(frozen=True, slots=True)
class SharedModel:
    """The learner's model and memory plan, and the right to use their device."""

    view: PreTrainedModel
    """The model's tensors, in modules that no step of the learner changes."""
    dtype: torch.dtype
    choice: Choice
    device: SharedDevice

    @classmethod
    def of(cls, model: PreTrainedModel, choice: Choice) -> SharedModel:
        """Shares a model that is neither compiled nor in a step. The caller gets the device."""
        dtype = float_type(product_type(choice.fit.precision, choice.device.traits))
        device = SharedDevice(synchronize=partial(synchronize, model.device))
        return cls(view_of(model, dtype), dtype, choice, device)

    def new_policy(self) -> PreTrainedModel:
        """Returns a model for generation, with trained weights of its own."""
        return with_own_weights(self.view, self.dtype)
