"""The environment `calculator`: `sums` with a tool that does the arithmetic.

`WithTools` adds tools to any task. A call is a whole answer of the form `NAME: ARGUMENT`, on one
line. Everything else goes to the environment. Tools are pure functions of untrusted text, with
bounds of their own.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from p2pdiloco.spec import RlSpec
from p2pdiloco.tasks.rl.environments import Ended, Environment, Observed, Outcome, TextTask
from p2pdiloco.tasks.rl.environments.sums import Sums

_SUM = re.compile(r" *(-?\d{1,9}) *([-+*]) *(-?\d{1,9}) *", re.ASCII)

type Tool = Callable[[str], str]
"""Maps an argument to a result. It never raises: an invalid argument yields an error message."""

RESULT_CHARS_MAX = 2000
"""A longer result is truncated, because it would fill the context."""
ARGUMENT_CHARS_MAX = 2000
"""An answer with a longer argument does not count as a call."""


def calculator(argument: str) -> str:
    """Adds, subtracts or multiplies two integers of up to nine digits."""
    parts = _SUM.fullmatch(argument)
    if parts is None:
        return "not a sum"
    a = int(parts[1])
    b = int(parts[3])
    return str({"+": a + b, "-": a - b, "*": a * b}[parts[2]])


def sums_with_calculator(largest: int = 9999) -> WithTools:
    return WithTools(Sums(largest), "calc: 1+2 works out a sum.\n", {"calc": calculator})


def create(setting: str, rl: RlSpec) -> WithTools:
    return sums_with_calculator(int(setting)) if setting else sums_with_calculator()


@dataclass(slots=True)
class _WithTools:
    """An environment whose tool calls are answered here, and whose other turns are passed on."""

    environment: Environment
    manual: str
    tools: Mapping[str, Tool]
    calls_max: int
    calls: int = 0

    @property
    def prompt(self) -> str:
        return self.manual + self.environment.prompt

    def act(self, answer: str) -> Outcome:
        name, colon, argument = answer.strip().partition(":")
        is_line = "\n" not in argument and len(argument) <= ARGUMENT_CHARS_MAX
        if not colon or name not in self.tools or not is_line:
            return self.environment.act(answer)
        if self.calls == self.calls_max:
            return Ended(0.0)
        self.calls += 1
        return Observed(self.tools[name](argument.strip(" "))[:RESULT_CHARS_MAX] + "\n")


@dataclass(frozen=True, slots=True)
class WithTools:
    """A task whose policy may call tools. A call beyond `calls_max` ends it with the reward 0."""

    task: TextTask
    manual: str
    """Instructions for calling the tools, which precede the prompt."""
    tools: Mapping[str, Tool]
    calls_max: int = 4

    def begin(self, seed: int) -> Environment:
        return _WithTools(self.task.begin(seed), self.manual, self.tools, self.calls_max)
