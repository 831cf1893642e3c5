"""Refuses a draft that leaves open how its data is read, where `train` would choose or ask.

Such a draft was written by hand, or by a `new` that was in doubt or could not see the data. The
reader never guesses, so it would learn a table of labels as plain text, and questions without their
pictures.
"""

from p2pdiloco.data.classification.folders import look_like_images
from p2pdiloco.data.image_chat.detection import find_pictures
from p2pdiloco.data.tables.columns import unsettled_columns
from p2pdiloco.errors import UserError
from p2pdiloco.spec.task import TaskTraits
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.training.column_choice.column_questions import doubt_about_file

_TEXT_ALONE = 'To learn the text alone, set task = "chat" or "text" (--task chat or --task text)'
_MOSTLY_IMAGES = 'the data is mostly images; to classify them, set task = "vision" (--task vision)'
_HAS_PICTURES = (
    'the data has pictures, which the model would not see; set task = "pictures" (--task pictures) '
    "with a vision-language model, such as HuggingFaceTB/SmolVLM-256M-Instruct, or to classify "
    'them, set task = "vision" (--task vision)'
)


def require_settled_reading(inputs: Inputs) -> None:
    """Raises UserError if the draft's data needs a task or columns that it does not name."""
    draft = inputs.draft
    has_data = (draft.data.paths or draft.data.dataset) and inputs.workload.has_examples
    if not has_data or draft.traits.reader != TaskTraits().reader:
        return
    require_task_for_pictures(inputs)
    if draft.task and not draft.traits.marks_answers:
        return
    choice = unsettled_columns(inputs.survey, wants_pairs=draft.task_definition.rows == "pairs")
    if choice:
        raise UserError(doubt_about_file(choice))


def require_task_for_pictures(inputs: Inputs) -> None:
    """Raises UserError if the data has pictures, and the draft does not say what to learn of it."""
    data = inputs.draft.data
    if inputs.draft.task or "text_column" in data.model_fields_set:
        return
    choice = find_pictures(inputs.survey)
    if choice and not choice.is_link:
        raise UserError(f"{_HAS_PICTURES}. {_TEXT_ALONE}")
    if look_like_images(data.paths, inputs.base):
        raise UserError(f"{_MOSTLY_IMAGES}. {_TEXT_ALONE}")
