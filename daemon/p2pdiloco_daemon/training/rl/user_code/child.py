"""The child process that runs a task's code. No other process runs that code.

Its arguments are `CHANNEL_FD TRACE_FD MEMORY_MB`. It answers each line of JSON on the channel with
one line. When its time is up or it crashes, it writes its stack to TRACE_FD and dies. The timer
needs neither the GIL nor a living parent.

A request's key "do" says what to do. An *attempt* is one trajectory in the code's environment.

    load       imports the owner's file
    describe   lists its rewards and tools
    begin      starts an attempt, and returns its prompt
    step       passes an answer to an attempt, and returns the reply
    score      returns the rewards of a group of attempts, and ends them
"""

import faulthandler
import hashlib
import inspect
import json
import os
import random
import resource
import signal
import socket
import sys
import traceback
from functools import cached_property
from itertools import zip_longest
from pathlib import Path
from types import ModuleType

from p2pdiloco_daemon.training.rl.user_code.conventions import (
    Attempt,
    Function,
    Json,
    Misuse,
    UserCode,
    name_of,
    score_group,
    takes_completions,
)
from p2pdiloco_daemon.training.trl_script import Script

MODULE_NAME = "task_code"
"""The module's name is not `__main__`, so that a file's own training script does not start."""


class Server:
    """Holds the attempts in progress, by the numbers that the parent gave them."""

    _module: ModuleType
    _script: Script

    def __init__(self) -> None:
        self._path = ""
        self._attempts: dict[int, Attempt] = {}

    def answer(self, request: Json) -> bytes:
        try:
            return json.dumps(self._handle(request), ensure_ascii=False, allow_nan=False).encode()
        except BaseException as error:  # also sys.exit in the user's code
            self._attempts.pop(request.get("number", -1), None)
            return json.dumps(self._failure(error)).encode()

    def _handle(self, request: Json) -> Json:
        for number in request.get("forget", ()):
            self._attempts.pop(number, None)
        random.seed(request.get("seed", 0))
        match request:
            case {"do": "load", "path": path, "digest": digest}:
                self._path = path
                self._module, self._script = _load(path, digest)
                return {}
            case {"do": "describe"}:
                return _describe(self._code, self._module, self._script)
            case {"do": "begin", "number": number, "row": row, "global_step": step}:
                self._attempts[number] = Attempt(self._code, row, step)
                return {"reply": self._attempts[number].opening(request.get("model_prompt"))}
            case {"do": "step", "number": number, "answer": answer}:
                return self._attempts[number].step(**answer)
        # The only other request is "score".
        group = [self._attempts.pop(number) for number in request["numbers"]]
        return score_group(self._code, group, request["completion_ids"])

    @cached_property
    def _code(self) -> UserCode:
        return UserCode(self._module, self._script)

    def _failure(self, error: BaseException) -> Json:
        """Describes an error by the owner's innermost line and outermost function in its trace."""
        frames = traceback.walk_tb(error.__traceback__)
        own = [(at.f_code, line) for at, line in frames if at.f_code.co_filename == self._path]
        line = own[-1][1] if own else None
        cause = f"{type(error).__name__}: {error}"
        if isinstance(error, Misuse):
            cause = str(error)
            line = self._line_of(error.culprit)
        elif isinstance(error, SyntaxError) and error.filename == self._path:
            cause = f"SyntaxError: {error.msg}"
            line = error.lineno
        elif isinstance(error, MemoryError):
            cause = "it needs more memory than rl.code_memory_mb allows"
        is_fatal = isinstance(error, MemoryError) or not isinstance(error, Exception)
        cause = cause[:500].encode(errors="backslashreplace").decode()
        function = own[0][0].co_name if own else None
        return {"error": cause, "line": line, "function": function, "is_fatal": is_fatal}

    def _line_of(self, function: Function | None) -> int | None:
        code = getattr(inspect.unwrap(function), "__code__", None) if function else None
        return code.co_firstlineno if code and code.co_filename == self._path else None


def _load(path: str, digest: str) -> tuple[ModuleType, Script]:
    """Imports the file from exactly the bytes whose digest was checked."""
    source = Path(path).read_bytes()
    if hashlib.sha256(source).hexdigest() != digest:
        raise Misuse(f"{path} has been changed, so it is not run; its SHA-256 must be {digest}")
    module = ModuleType(MODULE_NAME)
    sys.modules[MODULE_NAME] = module
    module.__file__ = path
    exec(compile(source, path, "exec", dont_inherit=True), vars(module))
    return module, Script(source)


def _describe(code: UserCode, module: ModuleType, script: Script) -> Json:
    """Describes the code's rewards, environment and tools.

    The first line of `reply` says what the run uses, and the second lists functions that seem to be
    forgotten.
    """
    environment = code.factory() if code.factory else None
    rewards = [*code.reward_funcs, code.step_of(environment)]
    rewards.append(getattr(environment, "get_reward", None))
    if not any(rewards):
        raise Misuse("has neither `step` nor `get_reward`, and no function rewards", code.factory)
    names = [name_of(each) for each in rewards if each]
    tools = code.tools_of(environment)
    weighted = zip_longest(names, code.reward_weights, fillvalue=1.0)
    used = ", ".join(f"{name} times {w:g}" if w != 1 else f"{name}" for name, w in weighted)
    # A function seems forgotten if nothing uses it, and it looks like a reward or like a tool.
    left_out = [
        name
        for name, each in vars(module).items()
        if inspect.isfunction(each) and each not in (*rewards, *tools.values())
        if name not in script.mentions and not name.startswith("_")
        if takes_completions(each)
        or (each.__module__ == MODULE_NAME and "Args:" in f"{each.__doc__}")
    ]
    return {
        "reply": f"rewards: {used}; tools: {', '.join(tools) or 'none'}\n{', '.join(left_out)}",
        "rewards": names,
        "has_environment": code.factory is not None,
        "tools": [_schema(tool) for tool in tools.values()],
    }


def _schema(tool: Function) -> Json:
    from transformers.utils import chat_template_utils as templates  # only on the owner's machine

    try:
        return dict(templates.get_json_schema(tool))
    except (templates.DocstringParsingException, templates.TypeHintParsingException) as error:
        raise Misuse(
            f"is a tool, and needs type hints and a docstring with `Args:` ({error}); begin the "
            "name of a method that is no tool with an underscore",
            tool,
        ) from None


def _limit(kind: int, value: int) -> None:
    _, hard = resource.getrlimit(kind)
    value = value if hard == resource.RLIM_INFINITY else min(value, hard)
    resource.setrlimit(kind, (value, value))


def main(channel_fd: int, trace_fd: int, memory_mb: int) -> None:
    for fd in (channel_fd, trace_fd):
        os.set_inheritable(fd, False)
    _limit(resource.RLIMIT_CORE, 0)
    if sys.platform == "linux":  # elsewhere this limit does not cover mapped memory
        _limit(resource.RLIMIT_DATA, memory_mb << 20)
    faulthandler.enable(trace_fd, all_threads=False)
    faulthandler.register(signal.SIGALRM, trace_fd, all_threads=False, chain=True)
    server = Server()
    channel = socket.socket(fileno=channel_fd)
    for line in channel.makefile("rb"):
        request = json.loads(line)
        signal.setitimer(signal.ITIMER_REAL, request["timeout_s"])
        answer = server.answer(request)
        signal.setitimer(signal.ITIMER_REAL, 0)
        channel.sendall(answer + b"\n")
    os._exit(0)  # threads that the code has started must not keep it alive


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
