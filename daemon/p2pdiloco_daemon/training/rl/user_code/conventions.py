"""Finds a module's rewards, tools and environment by TRL's conventions."""

import asyncio
import inspect
import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cached_property
from types import ModuleType
from typing import Any

from p2pdiloco_daemon.training.trl_script import FOLLOWED, Script, Unreadable

Function = Callable[..., Any]


class Misuse(Exception):
    """The code breaks a convention. `culprit` is the function at fault, if there is one."""

    def __init__(self, problem: str, culprit: Function | None = None) -> None:
        super().__init__(f"{name_of(culprit)} {problem}" if culprit else problem)
        self.culprit = culprit


class UserCode:
    """The task that a user's module defines. Raises `Misuse` if the module defines none.

    If `script` is given, the arguments that it passes to TRL's trainer override the module's names.
    """

    def __init__(self, module: ModuleType, script: Script | None = None) -> None:
        names = vars(module)
        own = [
            value
            for name, value in names.items()
            if callable(value) and not name.startswith("_")
            if getattr(value, "__module__", None) == module.__name__
        ]
        own = list({id(value): value for value in own}.values())
        names = names | (_passed_in(script, names) if script else {})
        self.reward_funcs = _functions(names, "reward_funcs", list(filter(takes_completions, own)))
        self.reward_weights = _weights(names.get("reward_weights"), len(self.reward_funcs))
        self._tools = _functions(names, "tools", [])
        self._step_is_tool = names.get("environment_factory") is not None
        self.factory = _factory(names, own)
        if not (self.reward_funcs or self.factory):
            raise Misuse(
                "it has no reward: define a function that takes `completions`, a list "
                "`reward_funcs`, or a class with `reset` and `step`"
            )

    def step_of(self, environment: object) -> Function | None:
        """Returns the environment's `step` method, if it has one.

        If the class is given as TRL's `environment_factory`, `step` is an ordinary tool, as in TRL.
        """
        return None if self._step_is_tool else getattr(environment, "step", None)

    def tools_of(self, environment: object) -> dict[str, Function]:
        """Returns the module's tools, and the other public methods of the environment."""
        reserved = {"reset", "get_reward", *(["step"] if self.step_of(environment) else [])}
        methods = inspect.getmembers(type(environment), inspect.isfunction)
        names = [name for name, _ in methods if not name.startswith("_") and name not in reserved]
        tools = {name_of(tool): tool for tool in self._tools}
        return tools | {name: getattr(environment, name) for name in names}

    def call(self, function: Function, /, *arguments: object, **keywords: object) -> Any:
        """Calls a function of the user, and awaits an awaitable result, always on the same loop."""
        result = function(*arguments, **keywords)
        return self._loop.run_until_complete(result) if inspect.isawaitable(result) else result

    def offer(self, function: Function, keywords: Mapping[str, object]) -> Any:
        """Calls `function` with those of the keywords that it takes."""
        parameters = inspect.signature(function).parameters
        offered = ", ".join(keywords)
        if not any(each.kind is each.VAR_KEYWORD for each in parameters.values()):
            keywords = {name: value for name, value in keywords.items() if name in parameters}
        try:
            inspect.signature(function, follow_wrapped=False).bind(**keywords)
        except TypeError as error:
            cause = f"cannot be called ({error}); is that a column of the prompts?"
            raise Misuse(f"{cause} It may take {offered}", function) from None
        return self.call(function, **keywords)

    @cached_property
    def _loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.new_event_loop()


def name_of(function: Function) -> str:
    """Returns the name of a function, a `functools.partial` or a callable object."""
    function = getattr(function, "func", function)
    return str(getattr(function, "__name__", type(function).__name__))


def takes_completions(value: Function) -> bool:
    return not inspect.isclass(value) and "completions" in inspect.signature(value).parameters


def _passed_in(script: Script, names: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the values that the script passes to TRL's trainer to define the task."""
    passed = {}
    for key in sorted(script.keys.intersection(FOLLOWED)):
        try:
            passed[key] = script.value_of(key, names)
        except Unreadable as error:
            if key not in names:
                raise Misuse(
                    f"the script's `{key}` cannot be read, since {error}; add `{key} = ...` at the "
                    "top level of the file"
                ) from None
    return passed


def _functions(names: Mapping[str, Any], name: str, default: list[Function]) -> list[Function]:
    given = names.get(name)
    if given is None:
        return default
    functions = list(given) if isinstance(given, list | tuple) else [given]
    if not all(map(callable, functions)):
        raise Misuse(f"`{name}` must be a list of functions, got {given!r:.100}")
    return functions


def _weights(given: object, num_functions: int) -> list[float]:
    if given is None:
        return [1.0] * num_functions
    with suppress(TypeError, ValueError):
        if isinstance(given, list | tuple) and len(given) == num_functions:
            weights = [float(weight) for weight in given]
            if all(map(math.isfinite, weights)):
                return weights
    raise Misuse(
        f"`reward_weights` must list a number for each of the {num_functions} reward "
        f"functions, got {given!r:.100}"
    )


def _factory(names: Mapping[str, Any], own: list[Function]) -> Function | None:
    for name in ("environment_factory", "environment"):
        factory: Function | None = names.get(name)
        if callable(factory):
            return factory
    if names.get("environment_factory") is not None:
        raise Misuse("`environment_factory` must be one class or function, and not a table of them")
    classes = [value for value in own if inspect.isclass(value) and hasattr(value, "reset")]
    if len(classes) > 1:
        listed = ", ".join(map(name_of, classes))
        raise Misuse(f"several classes have `reset` ({listed}); add `environment = THE_CLASS`")
    return classes[0] if classes else None
