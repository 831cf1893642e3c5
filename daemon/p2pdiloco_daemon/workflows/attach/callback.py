"""`attach` as a callback of `transformers.Trainer` and TRL's trainers."""

from typing import Any

from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.workflows.attach.swarm import Swarm, attach


class SwarmCallback(TrainerCallback):  # type: ignore[misc]
    """Attaches the model while `train()` runs, and stops the training when the run is finished.

    The callback takes all arguments of `attach` except the model and the optimizer.
    """

    def __init__(self, invite: str | None = None, **options: Any) -> None:
        self.swarm: Swarm | None = None
        """The result of `attach`, once training has begun."""
        self._invite = invite
        self._options = options

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **parts: Any
    ) -> None:
        if args.deepspeed:
            raise UserError("DeepSpeed keeps weights of its own; train with DDP or FSDP2 instead")
        if self.swarm:  # train() has failed, or is retried with a smaller batch
            self.swarm.close(linger=False)
        self.swarm = attach(parts["model"], parts["optimizer"], self._invite, **self._options)

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **parts: Any
    ) -> None:
        """Leaves the run after the last step, so that the last checkpoint has the last merges."""
        assert self.swarm
        control.should_training_stop |= self.swarm.finished
        if control.should_training_stop:
            self.swarm.close()

    def on_save(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **parts: Any
    ) -> None:
        """Leaves at an early stop, before the trainer loads its best checkpoint."""
        if self.swarm and control.should_training_stop:
            self.swarm.close()

    def on_log(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **parts: Any
    ) -> None:
        if self.swarm:
            self.swarm.report(loss=parts["logs"].get("loss"))

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **parts: Any
    ) -> None:
        """Leaves after an early stop. If the trainer has loaded a better checkpoint,
        that is kept."""
        if self.swarm:
            self.swarm.close()
