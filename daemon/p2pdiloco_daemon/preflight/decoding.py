"""Tries whether the nodes of an RL run could generate with its model."""

from transformers import PreTrainedModel

from p2pdiloco.errors import UserError
from p2pdiloco.rollout.model_check import prepare_and_check
from p2pdiloco.rollout.packed import num_positions
from p2pdiloco.spec import RunSpec


def require_decodable(model: PreTrainedModel, spec: RunSpec) -> None:
    """Raises UserError if a rollout worker would refuse the model. Leaves it unfit to train."""
    prepare_and_check(model, is_exact=spec.rolls_out_exactly)
    if spec.data.sequence_length > num_positions(model):
        raise UserError(
            f"data.sequence_length is {spec.data.sequence_length}, but the rollout engine can give "
            f"this model only {num_positions(model)} positions; lower it"
        )
