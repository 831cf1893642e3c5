"""Reads what a training script passes to TRL's trainer, without running the script.

`Script` finds the arguments of `GRPOTrainer` and `GRPOConfig` in the syntax tree. `Script.literal`
reads one that is written out, such as `reward_weights=[1.0, 0.5]`. `Script.value_of` evaluates one
that names the script's own functions, such as `reward_funcs=[accuracy]`.
"""

import ast
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

FOLLOWED = ("reward_funcs", "reward_weights", "tools", "environment_factory")
"""The arguments of `GRPOTrainer` and `GRPOConfig` that define a task."""
_ASSIGNED = ("reward_weights", "chat_template_kwargs", "chat_template")
"""The attributes that scripts also set after the call, on TRL's settings or on the tokenizer."""
_CHANGING = ("append", "extend", "insert", "pop", "remove", "update", "setdefault")
"""The methods that change a list or a dict, whose name is then not a constant."""
_DEPTH_MAX = 8
"""Constants are followed this deep, since they may refer to each other in a circle."""


class Unreadable(Exception):
    """An argument has a value only while the script runs."""


class Argument(NamedTuple):
    """An argument that the script passes to TRL."""

    key: str
    value: ast.expr
    scope: ast.stmt
    """The top-level statement in which the argument is passed."""


class Script:
    """The parsed source of a script. Raises SyntaxError or ValueError if it is not valid Python."""

    def __init__(self, source: bytes) -> None:
        tree = ast.parse(source)
        self._constants = _constants_in(tree)
        self.arguments = [
            Argument(key, value, scope)
            for scope in tree.body
            for node in ast.walk(scope)
            for passed in _passed_by(node)
            for key, value in self._unpacked(*passed)
        ]
        self.mentions = {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}
        """The names that the script uses, other than by defining or importing them."""

    @property
    def keys(self) -> set[str]:
        """The names of the arguments. "**" stands for any that only the running script knows."""
        return {each.key for each in self.arguments}

    def value_of(self, key: str, names: Mapping[str, Any]) -> Any:
        """Evaluates an argument among the module's `names`. Raises `Unreadable`."""
        argument = self._argument(key)
        return _evaluate(argument.value, argument.scope, dict(names))

    def literal(self, key: str) -> Any:
        """Returns an argument that is written out, or raises `Unreadable`. This runs no code."""
        try:
            return ast.literal_eval(self._written_out(self._argument(key).value))
        except TypeError, ValueError:
            raise Unreadable("it gets its value only when the script runs") from None

    def _argument(self, key: str) -> Argument:
        first, *others = (each for each in self.arguments if each.key == key)
        if any(ast.dump(each.value) != ast.dump(first.value) for each in others):
            raise Unreadable("it is passed in several ways")
        return first

    def _written_out(self, value: ast.expr, depth: int = 0) -> ast.expr:
        """Replaces constants by their values, and `dict(a=1)` by `{"a": 1}`."""
        if depth > _DEPTH_MAX:
            return value
        match value:
            case ast.Name(name) if name in self._constants:
                return self._written_out(self._constants[name], depth + 1)
            case ast.Call(ast.Name("dict"), [], keywords):
                keys = [ast.Constant(each.arg) if each.arg else None for each in keywords]
                table = ast.Dict(list(keys), [each.value for each in keywords])
                return self._written_out(table, depth)
            case ast.Dict(keys, values):
                return ast.Dict(keys, [self._written_out(each, depth + 1) for each in values])
        return value

    def _unpacked(self, key: str, value: ast.expr) -> Iterator[tuple[str, ast.expr]]:
        """Yields an argument, or those in a table that is written out and passed with `**`."""
        table = self._written_out(value) if key == "**" else None
        if not isinstance(table, ast.Dict):
            yield key, value
            return
        for name, each in zip(table.keys, table.values, strict=True):
            yield str(name.value) if isinstance(name, ast.Constant) else "**", each


def _constants_in(tree: ast.Module) -> dict[str, ast.expr]:
    """Returns the value of each name that the script assigns once, and never changes."""
    counts = Counter(map(_name_set_by, ast.walk(tree)))
    constants = {}
    for node in ast.walk(tree):
        match node:
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, value):
                if value and counts[name] == 1:
                    constants[name] = value
    return constants


def _passed_by(node: ast.AST) -> Iterator[tuple[str, ast.expr]]:
    """Yields the name and expression of each setting that this call or assignment gives to TRL."""
    match node:
        case ast.Assign([ast.Attribute(_, key)], value) if key in _ASSIGNED:
            yield key, value
        case ast.Call(function, arguments, keywords):
            name = ast.unparse(function)
            given = {k.arg or "**": k.value for k in keywords}
            if name.endswith("GRPOTrainer"):
                given |= zip(("model", "reward_funcs"), arguments, strict=False)
            is_trl = name.endswith(("GRPOTrainer", "GRPOConfig"))
            if is_trl or given.keys() & {"reward_funcs", "reward_weights"}:
                yield from given.items()


def _evaluate(value: ast.expr, scope: ast.stmt, names: dict[str, Any]) -> Any:
    """Evaluates an expression that occurs in the statement `scope`, or raises `Unreadable`.

    A name that `scope` itself sets is resolved only if it is an import, or a list that never
    changes.
    """
    inside = list(ast.walk(value))
    for name in sorted({node.id for node in inside if isinstance(node, ast.Name)}):
        setters = [node for node in ast.walk(scope) if _name_set_by(node) == name]
        if all(node in inside for node in setters):  # It is global, or local to the expression.
            continue
        statements = (each for each in ast.walk(scope) if setters[0] in ast.iter_child_nodes(each))
        only_statement = next(statements) if len(setters) == 1 else None
        match only_statement:
            case ast.Import() | ast.ImportFrom() as statement:
                exec(ast.unparse(statement), names)
            case ast.Assign([_], ast.List() | ast.Tuple() as listed):
                names[name] = _evaluate(listed, scope, names)
            case _:
                raise Unreadable(f"`{name}` is set only when the script runs")
    return eval(ast.unparse(value), names)


def _name_set_by(node: ast.AST) -> str | None:
    """Returns the name that this node binds, or whose value it changes in place, if any."""
    match node:
        case ast.Name(name, ast.Store()) | ast.arg(name) | ast.FunctionDef(name):
            return name
        case ast.AsyncFunctionDef(name) | ast.ClassDef(name):
            return name
        case ast.Attribute(ast.Name(name), method) if method in _CHANGING:
            return name
        case ast.Subscript(ast.Name(name), _, ast.Store()):
            return name
        case ast.alias(module, alias):
            return alias or module.partition(".")[0]
    return None
