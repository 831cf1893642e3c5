"""Reads what a training script passes to TRL's trainer, without running the script."""

import ast
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

FOLLOWED = ("reward_funcs", "reward_weights", "tools", "environment_factory")
"""The arguments of `GRPOTrainer` and `GRPOConfig` that define a task."""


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
        self.arguments = [
            Argument(key, value, scope)
            for scope in tree.body
            for node in ast.walk(scope)
            for key, value in _passed_by(node)
        ]
        self.mentions = {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}
        """The names that the script uses, other than by defining or importing them."""

    def value_of(self, key: str, names: Mapping[str, Any]) -> Any:
        """Evaluates an argument among the module's `names`. Raises `Unreadable`."""
        first, *others = (each for each in self.arguments if each.key == key)
        if any(ast.dump(each.value) != ast.dump(first.value) for each in others):
            raise Unreadable("it is passed in several ways")
        return _evaluate(first.value, first.scope, dict(names))


def _passed_by(node: ast.AST) -> Iterator[tuple[str, ast.expr]]:
    match node:
        case ast.Assign([ast.Attribute(_, "reward_weights")], value):
            yield "reward_weights", value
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
        if all(node in inside for node in setters):
            continue
        statements = (each for each in ast.walk(scope) if setters[0] in ast.iter_child_nodes(each))
        match None if setters[1:] else next(statements):
            case ast.Import() | ast.ImportFrom() as statement:
                exec(ast.unparse(statement), names)
            case ast.Assign([_], ast.List() | ast.Tuple() as listed):
                names[name] = _evaluate(listed, scope, names)
            case _:
                raise Unreadable(f"`{name}` is set only when the script runs")
    return eval(ast.unparse(value), names)


def _name_set_by(node: ast.AST) -> str | None:
    match node:
        case ast.Name(name, ast.Store()) | ast.arg(name) | ast.FunctionDef(name):
            return name
        case ast.AsyncFunctionDef(name) | ast.ClassDef(name):
            return name
        case ast.Attribute(ast.Name(name), "append" | "extend" | "insert" | "pop" | "remove"):
            return name
        case ast.Subscript(ast.Name(name), _, ast.Store()):
            return name
        case ast.alias(module, alias):
            return alias or module.partition(".")[0]
    return None
