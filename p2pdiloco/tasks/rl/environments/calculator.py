"""The environment `calculator`: `sums` with a tool that does the arithmetic."""

import re

from p2pdiloco.spec import RlSpec
from p2pdiloco.tasks.rl.environments.sums import Sums
from p2pdiloco.tasks.rl.environments.tools import WithTools

_SUM = re.compile(r" *(-?\d{1,9}) *([-+*]) *(-?\d{1,9}) *", re.ASCII)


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
