"""A small coding agent's task, as a `Dialogue`: the policy itself calls the tools.

The user asks many times to rename a parameter of a function from Python's standard library. The
policy reads the function with one tool, writes it anew with another, and reports. The reward is the
share of functions that end up with only that changed, docstrings included. A policy that ignores
what it reads gets 0.
"""

import ast
import random
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, cast

from pydantic import JsonValue

from benchmarks.rollouts.model_and_text import MODULES, functions_of
from p2pdiloco.data.records import Message
from p2pdiloco.tasks.rl.conversation import Limits
from p2pdiloco.tasks.rl.environments import Completion, Ended, Replied

LIMITS = Limits(turns_max=48, answer_tokens_max=256, tokens_max=4096)
NEW_NAMES = ("arg", "given", "item", "operand", "subject", "target", "thing")
TURNS_PER_EDIT = 3
"""After so many the user goes on, whatever the policy has done."""


def _tool(name: str, description: str, *parameters: str) -> JsonValue:
    properties: JsonValue = {each: {"type": "string"} for each in parameters}
    schema: JsonValue = {"type": "object", "properties": properties}
    return {
        "type": "function",
        "function": {"name": name, "description": description, "parameters": schema},
    }


TOOLS = (
    _tool("read", "Shows the source of a function.", "function"),
    _tool("write", "Saves the source of a function.", "source"),
)


@dataclass(frozen=True, slots=True)
class Edit:
    function: str
    source: str
    old: str
    new: str

    @property
    def request(self) -> Message:
        text = f"In `{self.function}`, rename the parameter `{self.old}` to `{self.new}`."
        return {"role": "user", "content": text}

    @property
    def result(self) -> str:
        tree = ast.parse(self.source)
        for node in ast.walk(tree):
            if isinstance(node, ast.arg) and node.arg == self.old:
                node.arg = self.new
            elif isinstance(node, ast.Name) and node.id == self.old:
                node.id = self.new
        return ast.unparse(tree)

    def ideal_answers(self) -> list[Message]:
        report = f"`{self.function}` now takes `{self.new}` in place of `{self.old}`."
        return [
            _calling("I will look at the function first.", "read", function=self.function),
            _calling("", "write", source=self.result),
            {"role": "assistant", "content": report},
        ]


@dataclass(frozen=True, slots=True)
class Renames:
    """A `Task`."""

    modules: tuple[str, ...] = MODULES
    num_edits: int = 12

    def edits(self, seed: int) -> list[Edit]:
        rng, edits = random.Random(seed), {}
        for source in functions_of(self.modules):
            tree = cast(ast.FunctionDef, ast.parse(source).body[0])
            if parameters := [each.arg for each in tree.args.args]:
                new = rng.choice([name for name in NEW_NAMES if name not in source])
                edits[tree.name] = Edit(tree.name, source, rng.choice(parameters), new)
        return rng.sample(list(edits.values()), self.num_edits)

    def begin(self, seed: int) -> Session:
        return Session(self.edits(seed))


@dataclass
class Session:
    edits: Sequence[Edit]
    tools: Sequence[JsonValue] = TOOLS
    _sources: dict[str, str] = field(init=False)
    _num_done: int = 0
    _num_turns: int = 0

    def __post_init__(self) -> None:
        self._sources = {edit.function: edit.source for edit in self.edits}

    @property
    def prompt(self) -> Sequence[Message]:
        return [self.edits[0].request]

    def step(self, completion: Completion) -> Replied | Ended:
        calls = cast(list[Any], completion.message.get("tool_calls", []))
        replies: list[Message] = [
            {"role": "tool", "name": call["name"], "content": self._run(**call)}
            for call in (each["function"] for each in calls)
        ]
        self._num_turns += 1
        if not calls or self._num_turns == TURNS_PER_EDIT:
            self._num_done, self._num_turns = self._num_done + 1, 0
            if self._num_done == len(self.edits):
                return self.truncate()
            replies.append(self.edits[self._num_done].request)
        return Replied(replies)

    def truncate(self) -> Ended:
        num_right = sum(self._sources[edit.function] == edit.result for edit in self.edits)
        return Ended(num_right / len(self.edits))

    def _run(self, name: str, arguments: dict[str, JsonValue]) -> str:
        if name == "read":
            return self._sources.get(str(arguments.get("function")), "There is no such function.")
        if name == "write":
            return self._write(str(arguments.get("source")))
        return "There is no such tool."

    def _write(self, source: str) -> str:
        try:
            tree = ast.parse(source)
        except (SyntaxError, ValueError) as error:
            return f"Not saved: {error}"
        match tree.body:
            case [ast.FunctionDef(name=name)] if name in self._sources:
                self._sources[name] = ast.unparse(tree)
                return "Saved."
        return "Not saved: that is not one of the functions."


def _calling(content: str, tool: str, **arguments: JsonValue) -> Message:
    call: JsonValue = {"type": "function", "function": {"name": tool, "arguments": arguments}}
    return {"role": "assistant", "content": content, "tool_calls": [call]}
