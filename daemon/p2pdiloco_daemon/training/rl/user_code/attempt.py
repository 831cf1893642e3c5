"""Runs one attempt at a task in the user's code, inside the child process.

All values are JSON, because they cross the channel to the parent.
"""

import math
import random
import traceback
from collections.abc import Iterator
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

from p2pdiloco_daemon.training.rl.user_code.conventions import Function, Misuse, UserCode, name_of

Json = dict[str, Any]


@dataclass(frozen=True, slots=True)
class TrainerState:
    """The part of transformers' `TrainerState` on which all nodes agree."""

    global_step: int


class Attempt:
    """One trajectory in the user's code.

    `step` and `finish` return {"reply": text or messages} or {"reward": number}. A reward may come
    with "rewards", the score from each source. Those are text, because JSON has no NaN.
    """

    def __init__(self, code: UserCode, row: Json, global_step: int) -> None:
        self._code = code
        self._row = row
        self._state = TrainerState(global_step)
        self._environment = code.factory() if code.factory else None
        self._step = code.step_of(self._environment)
        self._tools = code.tools_of(self._environment)
        self._messages: list[Json] = []
        self._last_text = ""
        self._tokens: list[int] = []
        self._rewards: list[float] = []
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

    def step(self, text: str, message: Json, tokens: list[int]) -> Json:
        """Takes one answer, and passes it to its tools, to the environment, or to the rewards."""
        self._messages.append(message)
        self._last_text = text
        self._tokens += tokens
        calls = message.get("tool_calls")
        if self._tools and calls:
            return self._reply([self._use_tool(call) for call in calls])
        if self._step is None:
            return self.finish()
        result = self._code.call(self._step, text)
        if not isinstance(result, tuple | list) or len(result) != 3:
            raise Misuse(f"must return (observation, reward, done), got {result!r:.80}", self._step)
        observation, reward, is_done = result
        self._add(reward, 1.0, self._step)
        return self.finish() if is_done else self._reply(_words(observation, self._step))

    def finish(self) -> Json:
        """Calls the reward functions, and returns the weighted sum of all rewards."""
        code = self._code
        step_rewards = math.fsum(self._rewards)
        scores = []
        for function, weight in zip(code.reward_funcs, code.reward_weights, strict=True):
            reward = _only(code.offer(function, self.batch()), function)
            scores.append(self._add(reward, weight, function))
        if self._step:
            scores.append(step_rewards)
        get_reward = getattr(self._environment, "get_reward", None)
        if get_reward:
            scores.append(self._add(code.call(get_reward), 1.0, get_reward))
        if not self._rewards:
            return {"reward": None}
        return {"reward": math.fsum(self._rewards), "rewards": list(map(str, scores))}

    def batch(self) -> Json:
        """Returns the keyword arguments of a reward function, for a batch of one answer."""
        messages = _as_in_trl(self._messages)
        completion = self._last_text if isinstance(self.prompt, str) else messages
        values = {name: value for name, value in self._row.items() if name != "prompt"}
        values |= {"prompts": self.prompt, "completions": completion}
        batch: Json = {name: [deepcopy(value)] for name, value in values.items()}
        batch |= {"completion_ids": [list(self._tokens)], "trainer_state": self._state}
        batch |= {"log_extra": _ignore, "log_metric": _ignore}
        return batch | ({"environments": [self._environment]} if self._code.factory else {})

    def _reset(self) -> str | list[Json] | None:
        """Resets the environment, and returns its first observation, if it has one."""
        reset = getattr(self._environment, "reset", None)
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

    def _add(self, reward: Any, weight: float, source: Function) -> float:
        """Validates and records a weighted reward. Returns it unweighted, or NaN if it is None."""
        if reward is None:
            return math.nan
        is_number = hasattr(reward, "__float__") and getattr(reward, "ndim", 0) == 0
        if not is_number or not math.isfinite(reward):
            raise Misuse(f"gave the reward {reward!r:.80}; expected a finite number", source)
        self._rewards.append(weight * float(reward))
        return float(reward)


def comparing(code: UserCode, row: Json, answers: list[Json]) -> Iterator[str]:
    """Yields the names of the reward functions that score differently when given all answers."""
    attempts = [Attempt(code, row, 0) for _ in answers]
    for attempt, answer in zip(attempts, answers, strict=True):
        attempt.step(**answer)
    for function in code.reward_funcs:
        state = random.getstate()
        alone = [_only(code.offer(function, each.batch()), function) for each in attempts]
        group, *others = (each.batch() for each in attempts)
        for key in (key for key, value in group.items() if isinstance(value, list)):
            group[key] += [other[key][0] for other in others]
        with suppress(Exception):  # The function may handle only one answer, as it gets here.
            pairs = list(zip(alone, code.offer(function, group), strict=True))
            differs = any(not math.isclose(a or 0, b or 0, abs_tol=1e-4) for a, b in pairs)
            if differs and random.getstate() == state:
                yield name_of(function)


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


def _only(rewards: Any, source: Function) -> Any:
    """Returns the single reward from a batch of one, or raises `Misuse`."""
    if hasattr(rewards, "__iter__") and not isinstance(rewards, str | dict):
        rewards = list(rewards)
        if len(rewards) == 1:
            return rewards[0]
    raise Misuse(f"must return a list with one reward per completion, got {rewards!r:.80}", source)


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
