"""The grammar process, which has one of llguidance's matchers for each answer under way.

Its arguments are `CONTROL_FD END_TOKEN...`, and its input is the tokenizer as JSON. It exits when
the control socket closes, and is ended by the kernel when a schema takes too much time or memory.
"""

import resource
import signal
import socket
import sys
import time
from array import array
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache

import psutil
from llguidance import LLMatcher, LLParserLimits, LLTokenizer

from p2pdiloco_daemon.system.processes.channel import MessageReader, pack
from p2pdiloco_daemon.training.rl.worker.grammar.messages import Advance, Allowed, Forget

MEMORY_BYTES_MAX = 1 << 29
"""The memory of all matchers together. A usual schema takes about a thousandth of it."""
WHITESPACE = r"[\x20\x0A\x0D\x09]{1,40}"
"""This allows any usual indentation. Without a bound, a small model may write blanks for ever."""
ERROR_CHARACTERS_MAX = 300
"""Errors of llguidance are cut to this length."""


class Matchers:
    """Answers `Advance`, within its limit of time."""

    def __init__(self, tokenizer: LLTokenizer) -> None:
        self._tokenizer = tokenizer
        self._matchers: dict[int, LLMatcher] = {}
        self._compiled = lru_cache(maxsize=1)(self._compile)
        """The choices of a request, and often many requests, have one schema."""

    def advance(self, command: Advance) -> Allowed:
        started = time.process_time()
        # Python has no handler for this signal, so it ends the process even inside llguidance.
        signal.setitimer(signal.ITIMER_PROF, command.limit_s)
        try:
            mask = self._mask(command)
        except ValueError as error:
            return Allowed(error=str(error).partition("\n")[0][:ERROR_CHARACTERS_MAX])
        finally:
            signal.setitimer(signal.ITIMER_PROF, 0)
        return Allowed(mask, spent_s=time.process_time() - started)

    def forget(self, command: Forget) -> None:
        self._matchers.pop(command.id, None)

    def _mask(self, command: Advance) -> bytes:
        if command.schema:
            self._matchers[command.id] = self._compiled(command.schema).deep_copy()
        matcher = self._matchers[command.id]
        matcher.consume_tokens(array("i", command.tokens).tolist())
        mask = matcher.compute_bitmask()
        if matcher.is_error():
            raise ValueError(matcher.get_error())
        return mask

    def _compile(self, schema: str) -> LLMatcher:
        grammar = LLMatcher.grammar_from_json_schema(
            schema,
            defaults={"whitespace_pattern": WHITESPACE, "json_allow_general_unicode_escapes": True},
        )
        limits = LLParserLimits(verbose_errors=False)
        matcher = LLMatcher(self._tokenizer, grammar, log_level=0, limits=limits)
        matcher.compute_bitmask()  # Its copies inherit this work.
        return matcher


def main(control_fd: int, end_tokens: Sequence[int]) -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with socket.socket(fileno=control_fd) as control, suppress(EOFError, ConnectionError):
        try:
            tokenizer = LLTokenizer(sys.stdin.buffer.read().decode(), eos_token=list(end_tokens))
        except ValueError as error:
            cause = str(error)[:ERROR_CHARACTERS_MAX]
            control.sendall(pack(Allowed(error=f"llguidance cannot read the tokenizer: {cause}")))
            return
        _limit_memory()
        control.sendall(pack(Allowed()))  # It is ready.
        _serve(control, Matchers(tokenizer))


def _serve(control: socket.socket, matchers: Matchers) -> None:
    reader: MessageReader[Advance | Forget] = MessageReader([Advance, Forget])
    while True:
        for command in reader.receive(control):
            if isinstance(command, Advance):
                control.sendall(pack(matchers.advance(command)))
            else:
                matchers.forget(command)


def _limit_memory() -> None:
    """Limits the process's memory on Linux. Elsewhere only the time limit bounds it."""
    if sys.platform == "linux":
        _soft, hard = resource.getrlimit(resource.RLIMIT_AS)
        wanted = psutil.Process().memory_info().vms + MEMORY_BYTES_MAX
        if hard == resource.RLIM_INFINITY or wanted < hard:
            resource.setrlimit(resource.RLIMIT_AS, (wanted, hard))


if __name__ == "__main__":
    main(int(sys.argv[1]), [int(token) for token in sys.argv[2:]])
