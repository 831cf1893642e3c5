"""Declares the task `pictures`, which predicts the answers of conversations about pictures.

`spec/task.py` explains the fields of the declaration.
"""

from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.task import TaskDefinition, TaskTraits


def _validate(spec: RunSpec) -> None:
    if spec.adapter is None:
        raise ValueError(
            "the task pictures trains an adapter on a pretrained model that takes pictures; use "
            "--model with --adapter lora, or add [adapter]"
        )


PICTURES = TaskDefinition(
    task_class="tasks.pictures:PictureTask",
    rows="pictures",  # Each row of the data is a conversation about pictures.
    traits=TaskTraits(
        reader="data.image_chat.encoder:PictureReader",
        encoder="data.image_chat.encoder:PictureEncoder",
        marks_answers=True,
        # These keys of [data] belong to pairs or tables of text, so this task refuses them.
        foreign_data_keys=("chosen_column", "rejected_column", "other_tables"),
        pipeline_tag="image-text-to-text",
    ),
    own_keys=("data.image_column", "data.image_size", "data.question"),
    validate=_validate,
)
