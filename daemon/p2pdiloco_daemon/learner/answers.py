"""Generates a model's answers to a few held-out prompts, for the run's owner to read."""

from contextlib import nullcontext
from itertools import islice
from typing import TYPE_CHECKING

from torch.nn.utils import parametrize

from p2pdiloco.tasks.base import Prompt, Task
from p2pdiloco_daemon.learner.messages import Answers
from p2pdiloco_daemon.system.memory import free_memory_bytes

if TYPE_CHECKING:
    from transformers import PreTrainedModel

NUM_PROMPTS = 3
"""The number of prompts that are answered. It is small, so that all answers fit one screen."""
PROMPT_CHARS_MAX = 500
"""The most characters that are shown of a prompt."""
PROMPTS_LOOKED_AT = 32
"""The number of held-out prompts that are searched for `NUM_PROMPTS` distinct ones."""
ANSWERS_S = 45.0
"""The time limit for all answers of one model. Two models answer, so the owner waits up to 90 s."""


def sample_prompts(task: Task) -> list[Prompt]:
    """Returns the first few distinct held-out prompts."""
    distinct = dict.fromkeys(islice(task.prompts(), PROMPTS_LOOKED_AT))
    return [each for each in distinct if each.text.strip()][:NUM_PROMPTS]


def answers_of(task: Task, model: "PreTrainedModel") -> Answers:
    """Returns the model's answers to the `sample_prompts`.

    If there is ample memory, the float32 copies of a 16-bit base are cached, so that the weights
    are converted once and not for every token.
    """
    prompts = sample_prompts(task)
    if not prompts:  # an image classifier, for example, cannot generate text
        return []
    float32_bytes = 4 * model.num_parameters()
    has_room = 2 * float32_bytes <= free_memory_bytes(str(model.device))
    with parametrize.cached() if has_room else nullcontext():
        answers = zip(prompts, task.answers(model, prompts, ANSWERS_S), strict=True)
    return [(_end_of(prompt.text.strip()), *answer) for prompt, answer in answers]


def _end_of(text: str) -> str:
    return text if len(text) <= PROMPT_CHARS_MAX else f"... {text[-PROMPT_CHARS_MAX:]}"
