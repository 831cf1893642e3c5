"""Generates a model's answers to a few prompts, and computes its loss on the general chats.

The general chats are everyday questions that are not from the run's data. They show whether
training has made the model forget. The general prompt is the one such question that is answered.
"""

import time
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from itertools import islice
from typing import TYPE_CHECKING

import torch
from torch.nn.utils import parametrize

from p2pdiloco.learn.evaluate import evaluating
from p2pdiloco.planning.evaluation import ANSWERS_S_MAX, affordable_tokens
from p2pdiloco.tasks.base import Prompt, Task
from p2pdiloco_daemon.system.sensors import free_memory_bytes
from p2pdiloco_daemon.training.learner.messages import Answers, Responses

if TYPE_CHECKING:
    from transformers import PreTrainedModel

NUM_PROMPTS = 3
"""The number of prompts that are answered. It is small, so that all answers fit one screen."""
PROMPT_CHARS_MAX = 500
"""The most characters that are shown of a prompt."""
PROMPTS_LOOKED_AT = 32
"""The number of held-out prompts that are searched for distinct ones with short answers."""
TIMED_TOKENS = 2
"""The number of forward passes that are timed. The fastest counts, since the first may be slow."""


def sample_prompts(task: Task) -> list[Prompt]:
    """Returns the general prompt, if the run has one, and then held-out prompts.

    Those with the shortest answers are taken, since they are finished soonest. A member's own rows
    are never taken, so that no log, page or model card can pass them on.
    """
    general = task.general_prompt()
    prompts = [general] if general else []
    if task.spec.data.source != "own":
        distinct = dict.fromkeys(islice(task.prompts(), PROMPTS_LOOKED_AT))
        readable = (each for each in distinct if each.text.strip())
        prompts += sorted(readable, key=lambda each: each.answer_tokens_max)
    return prompts[:NUM_PROMPTS]


def responses_of(task: Task, model: PreTrainedModel, budget_s: float) -> Responses:
    losses = task.general_losses(model) if task.general_prompt() else ()
    return Responses(answers_of(task, model, budget_s), tuple(losses))


def answers_of(task: Task, model: PreTrainedModel, budget_s: float = ANSWERS_S_MAX) -> Answers:
    """Returns the model's answers to the `sample_prompts`, shortened to take about `budget_s`.

    If there is ample memory, the float32 copies of a 16-bit base are cached, so that the weights
    are converted once and not for every token.
    """
    prompts = sample_prompts(task)
    if not prompts:  # an image classifier, for example, cannot generate text
        return []
    float32_bytes = 4 * model.num_parameters()
    has_room = 2 * float32_bytes <= free_memory_bytes(str(model.device))
    with parametrize.cached() if has_room else nullcontext():
        token_s = time_token(model, time.perf_counter)
        prompts = [_within(budget_s, token_s, each) for each in prompts]
        answers = zip(prompts, task.answers(model, prompts, ANSWERS_S_MAX), strict=True)
    return [(_end_of(prompt.text.strip()), *answer) for prompt, answer in answers]


def time_token(model: PreTrainedModel, clock: Callable[[], float]) -> float:
    """Returns the time of a pass over one token of each answer, which mostly reads the weights."""
    times_s = []
    with evaluating(model) as device:
        tokens = torch.ones(NUM_PROMPTS, 1, dtype=torch.long, device=device)
        for _ in range(TIMED_TOKENS):
            started = clock()
            model(input_ids=tokens, use_cache=False).logits.argmax().item()  # waits for a GPU
            times_s.append(clock() - started)
    return min(times_s)


def _within(budget_s: float, token_s: float, prompt: Prompt) -> Prompt:
    num_tokens = affordable_tokens(prompt.answer_tokens_max, budget_s, token_s)
    return replace(prompt, answer_tokens_max=num_tokens)


def _end_of(text: str) -> str:
    return text if len(text) <= PROMPT_CHARS_MAX else f"... {text[-PROMPT_CHARS_MAX:]}"
