"""Answers the API's requests inside the rollout worker.

Each `Submit` from the daemon is tokenized, checked against the context length, and queued in the
engine, which generates for all requests in batches. After each engine step, `Answers.take` turns
the new tokens into text and sends them to the daemon. A request may also ask for an echo of its
prompt with the log-probability of each token, or for an answer that fits a JSON schema. The turns
of an RL run share the engine, but are handled in `turns.py`.
"""

import json
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from itertools import accumulate, pairwise

from p2pdiloco.rollout.backend import Backend
from p2pdiloco.rollout.prompting import PromptTooLong
from p2pdiloco.rollout.request import Finish, Progress, QueueFull, Request, Token
from p2pdiloco.rollout.sampling import Sampling
from p2pdiloco_daemon.system.processes.channel import is_too_large
from p2pdiloco_daemon.system.waiting import Waiting
from p2pdiloco_daemon.training.rl.worker.detokenizer import (
    Detokenizer,
    ModelDetokenizer,
    OpenCompletion,
    Prompt,
)
from p2pdiloco_daemon.training.rl.worker.grammar.constraints import Grammars, JsonConstraint
from p2pdiloco_daemon.training.rl.worker.messages import (
    Echoed,
    Finished,
    Message,
    Progressed,
    RequestRefused,
    Submit,
)

SLICE_TOKENS = 1024
"""Cache is reserved for this many answer tokens at a time, which is a chat's default limit.

Shorter slices would make ordinary answers queue twice, and compute their prompts again.
"""
_REASON_CHARACTERS_MAX = 2000
"""A refusal's reason is cut to this length, since it may quote the request."""

TOKENS_PER_MESSAGE = 32
"""The tokens in a message of an echo. Even the longest then fit, with 20 alternatives each."""
_CHARACTER_TOKENS_MAX = 4
"""A character has at most four bytes, and a token at least one."""

_Entry = tuple[str, float | None, list[tuple[str, float]]]
"""A token of an echo: its text, its log-probability, and those of its alternatives."""


class _Unanswerable(Exception):
    """An answer that has begun cannot be finished."""


def context_length(engine: Backend, trained_length: int, *, has_turns: bool) -> int:
    """Returns the longest allowed prompt and answer together.

    In an RL run, that is the training length. All rows of the cache are as long as the longest, so
    a longer request would hold up the run's turns.

    `has_turns` says that the run is an RL run.
    """
    return min(engine.length_max, trained_length) if has_turns else engine.length_max


@dataclass(slots=True)
class _Answer:
    """A request that the engine has."""

    command: Submit
    prompt: Sequence[int]
    completion: OpenCompletion
    constraint: JsonConstraint | None
    echo: Echo | None = None
    """The prompt's echo. It is created with the first scores, since decoding a long prompt takes
    time."""


class Answers:
    """Runs `Submit` commands on the engine, and sends their answers to the daemon."""

    def __init__(
        self,
        engine: Backend,
        detokenizer: Detokenizer,
        post: Callable[[Message], None],
        trained_length: int,
        *,
        has_turns: bool = False,
        waiting: Waiting = nullcontext,
    ) -> None:
        """Creates the handler. `trained_length` is the sequence length of training.

        `has_turns` says that the run is an RL run. A schema is compiled within `waiting()`.
        """
        self._engine = engine
        self._detokenizer = detokenizer
        self._post = post
        self._waiting = waiting
        self._length_max = context_length(engine, trained_length, has_turns=has_turns)
        self._grammars: Grammars | None = None
        self._open: dict[str, _Answer] = {}
        """Keyed by request id."""

    def __contains__(self, request_id: str) -> bool:
        return request_id in self._open

    def submit(self, command: Submit) -> None:
        """Queues a request in the engine, or sends `RequestRefused`."""
        try:
            prompt = self._prompt(command)
            num_tokens_max = self._limit(command, len(prompt.tokens))
            constraint = self._constraint_of(command, prompt)
            self._engine.submit(self._request(command, prompt.tokens, num_tokens_max, constraint))
        except (QueueFull, ValueError) as error:
            self._refuse(command.id, error)
        else:
            completion = OpenCompletion(self._detokenizer, command, prompt)
            self._open[str(command.id)] = _Answer(command, prompt.tokens, completion, constraint)

    def end(self, request_id: str) -> None:
        """Forgets an open request, and cancels it if the engine still has it."""
        answer = self._open.pop(request_id)
        self._engine.cancel(request_id)
        if answer.constraint:
            answer.constraint.release()

    def take(self, progress: Progress) -> int:
        """Sends the progress of an open request up to a stop string, and `Finished` at the end.
        Returns the number of generated tokens that it has sent."""
        answer = self._open[progress.id]
        try:
            return self._take(answer, progress)
        except _Unanswerable as error:
            self.end(progress.id)
            self._refuse(answer.command.id, error)
            return 0

    def close(self) -> None:
        if self._grammars:
            self._grammars.close()

    def _take(self, answer: _Answer, progress: Progress) -> int:
        completion = answer.completion
        if answer.constraint and answer.constraint.failure:
            raise _Unanswerable(answer.constraint.failure)
        if answer.command.echoes:
            self._send_echo(answer, progress.scored)
        num_tokens = self._send_tokens(answer, progress) if progress.tokens else 0
        finish = Finish.STOP if completion.is_stopped else progress.finish
        if finish:
            calls = json.dumps(completion.calls, ensure_ascii=False)
            self._send(Finished(answer.command.id, finish.value, completion.prompt_tokens, calls))
            self.end(progress.id)
        return num_tokens

    def _send(self, message: Message) -> None:
        if is_too_large(message):
            raise _Unanswerable(
                "a part of the answer is too large to be sent; ask for fewer tokens or alternatives"
            )
        self._post(message)

    def _refuse(self, number: int, error: Exception) -> None:
        reason = str(error)[:_REASON_CHARACTERS_MAX]
        self._post(RequestRefused(number, reason, is_busy=isinstance(error, QueueFull)))

    def _prompt(self, command: Submit) -> Prompt:
        """Tokenizes a prompt. A huge one is refused early, since the learner waits meanwhile."""
        try:
            return self._detokenizer.prompt(command, self._length_max)
        except PromptTooLong:
            raise self._too_long("more", "it") from None

    def _too_long(self, size: str, what: str) -> ValueError:
        return ValueError(
            f"the model's maximum context length is {self._length_max} tokens on this node; the "
            f"prompt has {size}: shorten {what}"
        )

    def _limit(self, command: Submit, num_prompt_tokens: int) -> int:
        """Returns the most tokens that the answer may get. Raises ValueError if they do not fit."""
        room = self._length_max - num_prompt_tokens
        limit = command.num_tokens_max
        if command.fits:
            limit = min(limit, max(1, room))
        if limit > room:
            raise self._too_long(
                f"{num_prompt_tokens} and the answer may get {limit}", "one of them"
            )
        return limit

    def _constraint_of(self, command: Submit, prompt: Prompt) -> JsonConstraint | None:
        """Returns the constraint for a request's response format or forced tool call, if any.

        A response format that cannot be enforced is refused. A tool's schema only describes its
        arguments, so if it cannot be enforced, the model writes them freely, as in any other call.
        """
        if command.schema:
            return self._constraint(command.schema)
        if prompt.arguments_schema and self._engine.takes_constraints:
            with suppress(ValueError):
                return self._constraint(prompt.arguments_schema)
        return None

    def _constraint(self, schema: str) -> JsonConstraint:
        """Returns a constraint that enforces this JSON schema. Raises ValueError if none can."""
        if not isinstance(self._detokenizer, ModelDetokenizer):
            raise ValueError("response_format needs a model that has a tokenizer of its own")
        if self._grammars is None:
            prompter = self._detokenizer.prompter
            vocabulary: int = self._engine.model.config.get_text_config().vocab_size
            self._grammars = Grammars(prompter.tokenizer, prompter.end_tokens, vocabulary)
        with self._waiting():
            return self._grammars.constraint(schema)

    def _request(
        self,
        command: Submit,
        prompt: Sequence[int],
        num_tokens_max: int,
        constraint: JsonConstraint | None,
    ) -> Request:
        sampling = Sampling(
            seed=command.seed,
            temperature=command.temperature,
            top_k=command.top_k or None,
            top_p=command.top_p,
        )
        return Request(
            id=str(command.id),
            trajectory=command.trajectory,
            prompt=tuple(prompt),
            num_tokens_max=num_tokens_max,
            sampling=sampling,
            stop_tokens=self._detokenizer.end_tokens,
            num_alternatives=command.num_alternatives,
            scores_prompt=command.echoes,
            constraint=constraint,
            slice_tokens=SLICE_TOKENS,
        )

    def _send_echo(self, answer: _Answer, scored: Sequence[Token]) -> None:
        if answer.echo is None:
            command = answer.command
            answer.echo = Echo(self._detokenizer, command.id, answer.prompt, command.prompt)
        for message in answer.echo.messages(scored):
            self._send(message)

    def _send_tokens(self, answer: _Answer, progress: Progress) -> int:
        """Sends the new tokens up to any stop string, and returns how many those are."""
        ids = [token.token for token in progress.tokens]
        num_tokens, text = answer.completion.extend(ids, is_last=progress.finish is not None)
        tokens = progress.tokens[:num_tokens]
        texts = answer.completion.token_texts(ids[:num_tokens])
        alternatives = [
            spell_alternatives(self._detokenizer, token, own)
            for token, own in zip(tokens, texts, strict=False)  # no texts unless they are asked for
        ]
        self._send(
            Progressed(
                answer.command.id,
                text,
                array("i", ids[:num_tokens]).tobytes(),
                array("f", [token.logprob for token in tokens]).tobytes(),
                array("q", [token.version for token in tokens]).tobytes(),
                json.dumps(texts),
                json.dumps(alternatives),
            )
        )
        return num_tokens


class Echo:
    """Turns the scores of one prompt into messages, which return it token by token."""

    def __init__(
        self, detokenizer: Detokenizer, number: int, tokens: Sequence[int], text: str
    ) -> None:
        """Splits the prompt into token texts. `text` is empty for a prompt given as tokens."""
        self._detokenizer = detokenizer
        self._number = number
        pieces = _pieces(detokenizer, tokens)
        is_reproduced = "".join(pieces).endswith(text)
        self._altered_text = "" if is_reproduced else text
        """The prompt's text, if decoding its tokens does not reproduce it. The text is then sent
        in one message, and the tokens follow with their own texts."""
        first, *rest = _cut_like(text, pieces) if text and is_reproduced else pieces
        self._pieces = iter(rest)
        self._unsent: list[_Entry] = [(first, None, [])]
        """The first token, until it is sent. Nothing precedes it, so it has no log-probability."""

    def messages(self, scored: Sequence[Token]) -> Iterator[Echoed]:
        """Yields the messages for the prompt's next tokens."""
        if self._unsent and self._altered_text:
            yield Echoed(self._number, self._altered_text, "[]")
        entries = self._unsent + [self._entry(token, next(self._pieces)) for token in scored]
        self._unsent = []
        for first in range(0, len(entries), TOKENS_PER_MESSAGE):
            part = entries[first : first + TOKENS_PER_MESSAGE]
            text = "" if self._altered_text else "".join(piece for piece, _, _ in part)
            yield Echoed(self._number, text, json.dumps(part))

    def _entry(self, token: Token, piece: str) -> _Entry:
        return piece, token.logprob, spell_alternatives(self._detokenizer, token, piece)


def spell_alternatives(
    detokenizer: Detokenizer, token: Token, text: str
) -> list[tuple[str, float]]:
    """Returns the text and log-probability of each alternative to a token that has this text. They
    are rounded to float32, as the token's own is on its way to the client."""
    texts = (
        text if each.token == token.token else detokenizer.decode([each.token])
        for each in token.alternatives
    )
    logprobs = array("f", [each.logprob for each in token.alternatives])
    return list(zip(texts, logprobs, strict=True))


def _pieces(detokenizer: Detokenizer, tokens: Sequence[int]) -> list[str]:
    """Returns the text that each token adds. A character goes to the token that completes it."""
    # `decode` drops a final end token. Appending one keeps those that belong to the prompt.
    closing = sorted(detokenizer.end_tokens)[:1]
    pieces: list[str] = []
    pending: list[int] = []
    for place, token in enumerate(tokens, start=1):
        pending.append(token)
        text = detokenizer.decode([*pending, *closing])
        may_grow = len(pending) < _CHARACTER_TOKENS_MAX and place < len(tokens)
        if may_grow and text.endswith("\N{REPLACEMENT CHARACTER}"):
            pieces.append("")
        else:
            pieces.append(text)
            pending = []
    return pieces


def _cut_like(text: str, pieces: Sequence[str]) -> list[str]:
    """Cuts the text into parts as long as the pieces. It measures from the end, because a tokenizer
    may put a start token or a space in front."""
    lengths = list(accumulate(map(len, pieces)))
    ends = [max(0, len(text) - lengths[-1] + length) for length in lengths]
    return [text[start:end] for start, end in pairwise([0, *ends])]
