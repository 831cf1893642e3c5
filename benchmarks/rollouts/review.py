"""A code review with a tool, as a `Dialogue`: long trajectories for an instruct model.

The model first reads a file of functions from Python's standard library. In each turn the tool
shows one more function, and the user asks in turns for an explanation, which is free prose, and for
a rewrite, which repeats much of its input. The tool's results do not depend on the answers, since a
model of 135M parameters rarely makes a valid call.
"""

import ast
import inspect
import random
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache
from importlib import import_module

from pydantic import JsonValue
from transformers import AutoTokenizer, PreTrainedModel

from p2pdiloco.data.records import Message
from p2pdiloco.learn.text import HubTokenizer
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.rollout.prompting import Prompter, end_tokens_of
from p2pdiloco.tasks.rl.assignment import SHARED, StepTasks
from p2pdiloco.tasks.rl.checks import RolloutConfig
from p2pdiloco.tasks.rl.conversation import Limits, Policy
from p2pdiloco.tasks.rl.environments import Completion, Ended, Replied, Task
from p2pdiloco.tasks.rl.model_formats import ChatFormat

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
MODULES = ("base64", "calendar", "fnmatch", "heapq", "posixpath", "shlex", "shutil", "statistics")
REQUESTS = ("Explain what this function does.", "Write this function again, with type hints.")
LIMITS = Limits(turns_max=48, answer_tokens_max=256, tokens_max=4096)
TOOL: JsonValue = {
    "type": "function",
    "function": {
        "name": "read",
        "description": "Shows the source of a file or function.",
        "parameters": {"type": "object", "properties": {"name": {"type": "string"}}},
    },
}


@dataclass(frozen=True, slots=True)
class Reviews:
    """A `Task`."""

    file_chars: int = 4500
    num_turns: int = 4

    def begin(self, seed: int) -> Review:
        known = functions_of(MODULES)
        functions = random.Random(seed).sample(known, len(known))
        shown, file = functions[: self.num_turns], "\n\n".join(functions[self.num_turns :])
        turns = [_turn(source, REQUESTS[i % 2]) for i, source in enumerate(shown)]
        user: Message = {"role": "user", "content": "Help me to review helpers.py."}
        return Review([user, *_read("helpers.py", file[: self.file_chars]), *turns[0]], turns[1:])


@dataclass(slots=True)
class Review:
    prompt: Sequence[Message]
    turns: list[list[Message]]
    tools: Sequence[JsonValue] = field(default=(TOOL,))

    def step(self, completion: Completion) -> Replied | Ended:
        return Replied(self.turns.pop(0)) if self.turns else Ended(0.0)

    def truncate(self) -> Ended:
        return Ended(0.0)


def load(source: str) -> tuple[PreTrainedModel, Prompter]:
    """The model in float32, and its chat format."""
    model, tokenizer = load_checkpoint(source), AutoTokenizer.from_pretrained(source)
    return model, Prompter(tokenizer, end_tokens_of(tokenizer, model.generation_config))


def rules_of(
    source: str,
    prompter: Prompter,
    task: Task,
    seed: int,
    group_size: int = 1,
    temperature: float = 1.0,
    limits: Limits = LIMITS,
) -> RolloutConfig:
    """For one group of trajectories."""
    ends = prompter.end_tokens
    return RolloutConfig(
        tasks=StepTasks("drafts", seed, SHARED, 1, group_size),
        task=task,
        tokenizer=HubTokenizer(source),
        policy=Policy(temperature=temperature, stop_tokens=ends),
        limits=limits,
        versions=frozenset({0}),
        format=ChatFormat(prompter),
    )


def source_text(rng: random.Random, num_chars: int) -> str:
    """At least so many characters of functions."""
    text = ""
    while len(text) < num_chars:
        text += rng.choice(functions_of(MODULES)) + "\n\n"
    return text


def _turn(source: str, request: str) -> list[Message]:
    name = source.removeprefix("def ").partition("(")[0]
    return [*_read(name, source), {"role": "user", "content": request}]


def _read(name: str, result: str) -> list[Message]:
    call: JsonValue = {
        "type": "function",
        "function": {"name": "read", "arguments": {"name": name}},
    }
    return [
        {"role": "assistant", "content": "", "tool_calls": [call]},
        {"role": "tool", "name": "read", "content": result},
    ]


@cache
def functions_of(modules: tuple[str, ...]) -> list[str]:
    """The sources of their short functions."""
    trees = (ast.parse(inspect.getsource(import_module(name))) for name in modules)
    sources = (
        ast.unparse(n) for tree in trees for n in tree.body if isinstance(n, ast.FunctionDef)
    )
    return [source for source in sources if 150 < len(source) < 450 and source.startswith("def ")]
