"""Has a model answer a few held-out prompts, for its owner to read."""

from contextlib import nullcontext
from itertools import islice
from typing import TYPE_CHECKING

from torch.nn.utils import parametrize

from p2pdiloco.tasks.base import Task
from p2pdiloco_daemon.learner.messages import Answers
from p2pdiloco_daemon.system.memory import free_memory_bytes

if TYPE_CHECKING:
    from transformers import PreTrainedModel

NUM_PROMPTS, PROMPT_CHARS_MAX = 3, 500
"""With their answers, they fit a screen."""
PROMPTS_LOOKED_AT = 32
"""The prompts that are searched for distinct ones."""
ANSWERS_S = 45.0
"""The time for all answers of one model, so that the owner waits at most 90 s for both."""


def answers_of(task: Task, model: "PreTrainedModel") -> Answers:
    """Returns a model's answers. A 16-bit base is widened only once, if there is ample memory."""
    distinct = dict.fromkeys(islice(task.prompts(), PROMPTS_LOOKED_AT))
    prompts = [each for each in distinct if each.text.strip()][:NUM_PROMPTS]
    if not prompts:  # as for an image classifier, which cannot generate
        return []
    has_room = 2 * 4 * model.num_parameters() <= free_memory_bytes(str(model.device))
    with parametrize.cached() if has_room else nullcontext():
        answers = zip(prompts, task.answers(model, prompts, ANSWERS_S), strict=True)
    return [(_end_of(prompt.text.strip()), *answer) for prompt, answer in answers]


def _end_of(text: str) -> str:
    return text if len(text) <= PROMPT_CHARS_MAX else f"... {text[-PROMPT_CHARS_MAX:]}"
