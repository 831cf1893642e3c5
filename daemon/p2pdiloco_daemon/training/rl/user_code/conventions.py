"""Finds and calls a module's rewards, tools and environment by TRL's conventions.

`UserCode` finds them in the module. An `Attempt` plays one trajectory, and `score_group` gives the
attempts at one task their rewards.

This runs inside the child process. All values are JSON, because they cross the channel to the
parent.
"""

import asyncio
import inspect
import math
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, repeat
from types import ModuleType
from typing import Any

from p2pdiloco_daemon.training.trl_script import FOLLOWED, Script, Unreadable

Function = Callable[..., Any]

Json = dict[str, Any]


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
        own = list({id(value): value for value in own}.values())  # One may have several names.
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


@dataclass(frozen=True, slots=True)
class TrainerState:
    """The part of transformers' `TrainerState` on which all nodes agree."""

    global_step: int


class Attempt:
    """One trajectory in the user's code.

    `step` returns {"reply": text or messages}, or {} once the trajectory is over.
    """

    def __init__(self, code: UserCode, row: Json, global_step: int) -> None:
        self._code = code
        self._row = row
        self.state = TrainerState(global_step)
        self.environment = code.factory() if code.factory else None
        self._step = code.step_of(self.environment)
        self._tools = code.tools_of(self.environment)
        self._messages: list[Json] = []
        self._last_text = ""
        self._step_rewards: list[float] = []
        self._observation = self._reset() if code.factory else None
        self.prompt = self.opening()

    def opening(self, prompt: str | list[Json] | None = None) -> str | list[Json]:
        """Returns this prompt, or else the row's, with the result of `reset` appended as in TRL."""
        start: str | list[Json] = prompt or self._row.get("prompt") or ""
        words = self._observation
        if words is None or not start:
            return words or start
        if isinstance(words, list):
            return [*([_said(start)] if isinstance(start, str) else start), *words]
        if isinstance(start, str):
            return start + words
        return [*start[:-1], {**start[-1], "content": start[-1]["content"] + words}]

    def step(self, text: str, message: Json) -> Json:
        """Takes one answer, and passes it to its tools or to the environment."""
        self._messages.append(message)
        self._last_text = text
        calls = message.get("tool_calls")
        if self._tools and calls:
            return self._reply([self._use_tool(call) for call in calls])
        if self._step is None:
            return {}
        result = self._code.call(self._step, text)
        if not isinstance(result, tuple | list) or len(result) != 3:
            raise Misuse(f"must return (observation, reward, done), got {result!r:.80}", self._step)
        observation, reward, is_done = result
        if (number := _number(reward, self._step)) is not None:
            self._step_rewards.append(number)
        return {} if is_done else self._reply(_words(observation, self._step))

    def own_scores(self) -> list[float | None]:
        """Returns the environment's scores: from `step` and from `get_reward`, if it has them."""
        scores = []
        if self._step:
            scores.append(math.fsum(self._step_rewards) if self._step_rewards else None)
        if get_reward := getattr(self.environment, "get_reward", None):
            scores.append(_number(self._code.call(get_reward), get_reward))
        return scores

    def columns(self) -> Json:
        """Returns this trajectory's entry in each list that a reward function gets."""
        is_text = isinstance(self.prompt, str)
        completion = self._last_text if is_text else _as_in_trl(self._messages)
        values = {name: value for name, value in self._row.items() if name != "prompt"}
        return values | {"prompts": self.prompt, "completions": completion}

    def _reset(self) -> str | list[Json] | None:
        """Resets the environment, and returns its first observation, if it has one."""
        reset = getattr(self.environment, "reset", None)
        if reset is None:
            raise Misuse("makes an environment that has no `reset`", self._code.factory)
        observation = self._code.offer(reset, deepcopy(self._row))
        if observation is None and not self._row.get("prompt"):
            raise Misuse("must return the prompt, because the row has none", reset)
        return None if observation is None else _words(observation, reset)

    def _use_tool(self, call: Json) -> Json:
        """Runs a tool call, and returns the result as a message.

        As in TRL, an error is shown to the policy, since it is usually the policy's own fault.
        """
        name = call["function"]["name"]
        arguments = call["function"]["arguments"]
        try:
            if name not in self._tools:
                raise ValueError(f"Tool {name} not found.")
            result = self._code.call(self._tools[name], **deepcopy(arguments))
        except MemoryError:
            raise
        except Exception as error:
            if _lacks_package(error):
                raise
            result = {"error": str(error)}
        answers = {"tool_call_id": call["id"]} if "id" in call else {}
        return {"role": "tool", "name": name, "content": str(result), **answers}

    def _reply(self, words: str | list[Json]) -> Json:
        self._messages += [_said(words)] if isinstance(words, str) else words
        return {"reply": words}


def score_group(code: UserCode, group: list[Attempt], completion_ids: list[list[int]]) -> Json:
    """Calls each reward function once, with the whole group.

    For each attempt, "scores" has the score from each source, and "totals" their weighted sum. As
    in TRL, a source may give no score, and a total is None only if none gives one.
    """
    rows = [attempt.columns() for attempt in group]
    batch = {name: [row[name] for row in rows] for name in rows[0]}
    batch["completion_ids"] = completion_ids
    shared = {"trainer_state": group[0].state, "log_extra": _ignore, "log_metric": _ignore}
    if code.factory:
        shared["environments"] = [attempt.environment for attempt in group]
    by_function = [
        _numbers(code.offer(function, deepcopy(batch) | shared), len(group), function)
        for function in code.reward_funcs
    ]
    scores = [
        [column[index] for column in by_function] + attempt.own_scores()
        for index, attempt in enumerate(group)
    ]
    return {"scores": scores, "totals": [_total(each, code.reward_weights) for each in scores]}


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


def _total(scores: list[float | None], weights: list[float]) -> float | None:
    """Returns the weighted sum. The environment's scores come last, and have the weight 1."""
    pairs = zip(scores, chain(weights, repeat(1.0)), strict=False)
    weighted = [weight * each for each, weight in pairs if each is not None]
    return math.fsum(weighted) if weighted else None


def _lacks_package(error: Exception) -> bool:
    """Returns whether an import has failed in a file, rather than in code that the policy wrote."""
    *_, (frame, _) = traceback.walk_tb(error.__traceback__)
    return isinstance(error, ImportError) and not frame.f_code.co_filename.startswith("<")


def _as_in_trl(messages: list[Json]) -> list[Json]:
    """Leaves out the ids of tool calls, and results that no answer follows."""
    messages = deepcopy(messages)
    for message in messages:
        message.pop("tool_call_id", None)
        for call in message.get("tool_calls") or ():
            call.pop("id", None)
    while messages[-1]["role"] == "tool":
        messages.pop()
    return messages


def _numbers(rewards: Any, count: int, source: Function) -> list[float | None]:
    """Returns a reward function's result as `count` scores, or raises `Misuse`."""
    is_scalar = getattr(rewards, "ndim", None) == 0  # Such a tensor has `__iter__` too.
    if hasattr(rewards, "__iter__") and not (is_scalar or isinstance(rewards, str | dict)):
        rewards = list(rewards)
        if len(rewards) == count:
            return [_number(reward, source) for reward in rewards]
    raise Misuse(
        f"must return a list with one reward for each of its {count} completions, got "
        f"{rewards!r:.80}",
        source,
    )


def _number(reward: Any, source: Function) -> float | None:
    """Returns a reward as a number, or raises `Misuse`. As in TRL, NaN stands for None."""
    if reward is None:
        return None
    is_number = hasattr(reward, "__float__") and getattr(reward, "ndim", 0) == 0
    if not is_number or math.isinf(reward):
        raise Misuse(f"gave the reward {reward!r:.80}; expected a finite number", source)
    return None if math.isnan(reward) else float(reward)


def _words(observation: object, source: Function) -> str | list[Json]:
    """Returns an observation that is text or a list of messages, or raises `Misuse`."""
    if isinstance(observation, str):
        return observation
    if isinstance(observation, list) and observation and all(map(_is_message, observation)):
        return deepcopy(observation)
    raise Misuse(f"must give text or a list of messages, got {observation!r:.80}", source)


def _is_message(value: object) -> bool:
    return isinstance(value, dict) and all(
        isinstance(value.get(key), str) for key in ("role", "content")
    )


def _said(text: str) -> Json:
    return {"role": "user", "content": text}


def _ignore(*_arguments: object, **_keywords: object) -> None:
    pass
