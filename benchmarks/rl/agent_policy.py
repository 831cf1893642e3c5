"""Teaches an instruct model the tools of `coding_agent.py`, by LoRA on ideal trajectories.

A model of 135M parameters rarely makes a valid call by itself. It practises on functions from other
modules than those that it is measured on.
"""

import sys
from pathlib import Path

import numpy as np
import torch
from torch.optim.lr_scheduler import LinearLR
from transformers import PreTrainedModel

from benchmarks.rl.coding_agent import LIMITS, TOOLS, Renames
from benchmarks.rollouts.model_and_text import load
from p2pdiloco.data.records import Example, Message
from p2pdiloco.learn.loss import target_loss
from p2pdiloco.learn.text import HubTokenizer
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.presets import trained_parameters
from p2pdiloco.recipes.current import LORA_LEARNING_RATE
from p2pdiloco.rollout.prompting import Prompter
from p2pdiloco.rollout.request import Token
from p2pdiloco.spec import AdapterSpec
from p2pdiloco.tasks.rl.assignment import SHARED, StepTasks
from p2pdiloco.tasks.rl.checks import RolloutConfig
from p2pdiloco.tasks.rl.conversation import Policy
from p2pdiloco.tasks.rl.model_formats import ChatFormat

ADAPTER = AdapterSpec(rank=16)
STEPS = 24
PRACTICE = Renames(("colorsys", "difflib", "gettext", "inspect", "locale", "operator", "pydoc"), 2)
CACHE = Path.home() / ".cache" / "p2pdiloco-benchmarks" / "coding-agent"


def cached_adapter(source: str) -> Path:
    """Returns a folder with the adapter in peft's format. The first call trains it."""
    folder = CACHE / Path(source).name
    if not folder.exists():
        model, prompter = load(source)
        adapted = add_adapter(model, ADAPTER, seed=0)
        _practise(model, source, prompter)
        adapted.save_pretrained(str(folder), save_embedding_layers=False)
    return folder


def _practise(model: PreTrainedModel, source: str, prompter: Prompter) -> None:
    parameters = list(trained_parameters(model).values())
    optimizer = torch.optim.AdamW(parameters, LORA_LEARNING_RATE, weight_decay=0.0)
    schedule = LinearLR(optimizer, 1.0, 0.0, STEPS)
    for step in range(STEPS):
        loss = target_loss(model, [_ideal_trajectory(source, prompter, step)])
        loss.backward()  # type: ignore[no-untyped-call]
        torch.nn.utils.clip_grad_norm_(parameters, 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
        print(f"practice {step + 1} of {STEPS}: loss {loss.item():.3f}", file=sys.stderr)


def _ideal_trajectory(source: str, prompter: Prompter, seed: int) -> Example:
    rules = _practice_rules(source, prompter, seed)
    playing = rules.conversation(0)
    is_target: list[bool] = []
    for edit in PRACTICE.edits(rules.tasks.environment_seed(0)):
        for answer in edit.ideal_answers():
            tokens = _tokens_of(answer, prompter)
            is_target += [False] * (len(playing.tokens) - len(is_target)) + [True] * len(tokens)
            playing.answered([Token(token, 0.0, 0) for token in tokens])
    assert playing.episode and playing.episode.reward == 1, "the tools refuse the ideal calls"
    return Example(np.array(playing.tokens), np.array(is_target))


def _practice_rules(source: str, prompter: Prompter, seed: int) -> RolloutConfig:
    """Returns the rules of one trajectory."""
    return RolloutConfig(
        tasks=StepTasks("drafts", seed, SHARED, 1, 1),
        task=PRACTICE,
        tokenizer=HubTokenizer(source),
        policy=Policy(temperature=1.0, stop_tokens=prompter.end_tokens),
        limits=LIMITS,
        versions=frozenset({0}),
        format=ChatFormat(prompter),
    )


def _tokens_of(answer: Message, prompter: Prompter) -> list[int]:
    """As the model would generate them, with the end token."""
    asked: Message = {"role": "user", "content": "?"}
    start = len(prompter.chat_prompt([asked], TOOLS))
    tokens = prompter.chat_prompt([asked, answer, asked], TOOLS)[start:]
    return tokens[: 1 + next(i for i, token in enumerate(tokens) if token in prompter.end_tokens)]
