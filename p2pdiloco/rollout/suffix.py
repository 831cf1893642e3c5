"""Drafts tokens from earlier text: SuffixDecoding (arXiv 2411.04975).

If the end of a sequence matches earlier text, what followed it then is a good guess at what follows
now. The engine verifies such a draft in one pass. Each request searches its own text, and the texts
that the swarm has finished.

A draft follows the most frequent continuation. With count(w) the number of occurrences of w, the
chance of token t after w is count(wt) / count(w), and the chance of a path is the product over its
tokens. A draft's score is the sum of its path chances, which is the expected number of accepted
tokens. A match of p tokens is continued for at most `FACTOR` times p tokens, and only while the
path's chance is at least `CHANCE_MIN`. The best score wins. Ties go to the longer match, and then
to the request's own text.

The paper uses a suffix tree. We use a suffix automaton (Blumer et al. 1985), which counts the same
occurrences with at most two states per token. All matches that one state represents have the same
continuations, so only the longest is examined. An automaton cannot forget, so the swarm's texts are
kept in a few generations of automata, and the oldest is dropped whole. Counts are not added up
across generations.

Drafts never change the sampled tokens (sampling.py), so texts may come from any node or policy.
"""

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Protocol

FACTOR = 1.0
CHANCE_MIN = 0.1
"""Both values follow the published implementations."""
DEPTH = 64
"""The most nested repeats that are examined, and the tokens of context that are matched against a
new automaton.

It bounds the work per token on text like "aaaa". Matches themselves may be longer.
"""
NUM_GENERATIONS = 4
"""The number of automata among which the remembered texts are divided."""


@dataclass(frozen=True, slots=True)
class Draft:
    """Guessed tokens, each with its chance of being right if all before it are."""

    tokens: list[int] = field(default_factory=list)
    chances: list[float] = field(default_factory=list)
    score: float = 0.0
    match_length: int = 1
    """The length of the match that the draft continues."""


class Drafter(Protocol):
    """The engine's interface to a source of drafts."""

    def start(self, request: str, prompt: Sequence[int]) -> None:
        """Starts tracking a request."""

    def extend(self, request: str, tokens: Sequence[int]) -> None:
        """Appends tokens to a request's text."""

    def read(self, request: str) -> None:
        """Indexes the pending tokens, which `draft` would otherwise do."""

    def draft(self, request: str, num_tokens_max: int) -> Draft:
        """Returns a guess at the request's next tokens, which may be empty."""

    def stop(self, request: str) -> None:
        """Forgets a request. An unknown one is ignored."""

    def learn(self, tokens: Sequence[int]) -> None:
        """Learns a finished response, from here or from another node."""


class SuffixDrafter:
    """SuffixDecoding in plain Python, some 10 us per token learned or drafted.

    Tokens are indexed lazily, so it costs little while no drafts are requested.
    """

    def __init__(self, window_tokens: int = 1 << 18) -> None:
        """Creates a drafter that remembers the last `window_tokens`, at about 0.5 kB per token."""
        self._generation_tokens = max(1, window_tokens // NUM_GENERATIONS)
        self._generations: deque[_Automaton] = deque(maxlen=NUM_GENERATIONS)
        self._unread: deque[Sequence[int]] = deque()
        """Pieces of finished responses that are in no automaton yet."""
        self._num_unread = 0
        self._texts: dict[str, _Text] = {}

    @property
    def num_tokens(self) -> int:
        """The number of remembered tokens of finished responses."""
        return self._num_read + self._num_unread

    @property
    def _num_read(self) -> int:
        return sum(automaton.num_tokens for automaton in self._generations)

    @property
    def num_requests(self) -> int:
        """Requests that have started and not stopped."""
        return len(self._texts)

    def start(self, request: str, prompt: Sequence[int]) -> None:
        text = _Text()
        self._texts[request] = text
        text.extend(prompt)

    def extend(self, request: str, tokens: Sequence[int]) -> None:
        self._texts[request].extend(tokens)

    def stop(self, request: str) -> None:
        self._texts.pop(request, None)

    def learn(self, tokens: Sequence[int]) -> None:
        for start in range(0, len(tokens), self._generation_tokens):
            piece = tokens[start : start + self._generation_tokens]
            self._unread.append(piece)
            self._num_unread += len(piece)
        self._forget()

    def read(self, request: str) -> None:
        while self._unread:
            self._take_in(self._unread.popleft())
        self._texts[request].read()

    def draft(self, request: str, num_tokens_max: int) -> Draft:
        self.read(request)
        best = Draft()
        for matches in self._texts[request].matches(self._generations):
            draft = _best_draft(matches, num_tokens_max)
            if draft.score > best.score:
                best = draft
        return best

    def _forget(self) -> None:
        """Evicts the oldest texts beyond the window, a whole automaton at a time."""
        window_tokens = self._generation_tokens * NUM_GENERATIONS
        while self._generations and self.num_tokens > window_tokens:
            self._generations.popleft()
        while self._num_unread > window_tokens:
            self._num_unread -= len(self._unread.popleft())

    def _take_in(self, tokens: Sequence[int]) -> None:
        """Indexes a piece of a response, and begins a new generation if the newest has no room."""
        self._num_unread -= len(tokens)
        newest = self._generations[-1] if self._generations else None
        if newest is None or newest.num_tokens + len(tokens) > self._generation_tokens:
            newest = _Automaton()
            self._generations.append(newest)
        newest.begin()
        for token in tokens:
            newest.append(token)


class _Automaton:
    """The suffix automaton of several texts.

    State 0 is the empty string. Each other state represents the substrings that end at the same
    positions, whose lengths are in (length[link], length].
    """

    def __init__(self) -> None:
        self.next: list[dict[int, int]] = [{}]
        """For each state, the state to which each following token leads."""
        self.link = [-1]
        """Each state's suffix link: the state of its longest suffix that ends in more places."""
        self.length = [0]
        """The length of each state's longest string."""
        self.count = [0]
        """The occurrences of each state."""
        self.num_tokens = 0
        self.last = 0
        """The state of the whole current text."""

    def begin(self) -> None:
        """Starts a new text at the next token."""
        self.last = 0

    def append(self, token: int) -> None:
        self.num_tokens += 1
        self.last = self._step(token)
        for state in self.suffixes(self.last):
            self.count[state] += 1

    def suffixes(self, state: int) -> Iterator[int]:
        """Yields the state and its suffix links, up to `DEPTH`, without the empty string."""
        for _ in range(DEPTH):
            if state <= 0:
                return
            yield state
            state = self.link[state]

    def _step(self, token: int) -> int:
        """Adds a token by the standard online construction, and returns the text's new state."""
        known = self.next[self.last].get(token)
        # An earlier text already contains the whole current text with this token.
        if known is not None:
            return self._with_length(known, self.last, token)
        new = self._add(self.length[self.last] + 1, {}, 0)
        state = self.last
        while state >= 0 and token not in self.next[state]:
            self.next[state][token] = new
            state = self.link[state]
        if state >= 0:
            self.link[new] = self._with_length(self.next[state][token], state, token)
        else:
            self.link[new] = 0
        return new

    def _with_length(self, target: int, source: int, token: int) -> int:
        """Returns the state whose longest string is that of `source` followed by `token`.

        That is `target`, or else a new state that is split off it.
        """
        length = self.length[source] + 1
        if self.length[target] == length:
            return target
        split = self._add(length, dict(self.next[target]), self.count[target])
        self.link[split] = self.link[target]
        self.link[target] = split
        state = source
        while state >= 0 and self.next[state].get(token) == target:
            self.next[state][token] = split
            state = self.link[state]
        return split

    def _add(self, length: int, following: dict[int, int], count: int) -> int:
        self.next.append(following)
        self.link.append(-1)
        self.length.append(length)
        self.count.append(count)
        return len(self.next) - 1


@dataclass(slots=True)
class _Cursor:
    """The longest suffix of a growing text that occurs in an automaton."""

    automaton: _Automaton
    state: int = 0
    length: int = 0

    def advance(self, token: int) -> None:
        automaton = self.automaton
        self._settle()
        # The match is shortened until the token can follow it.
        while self.state > 0 and token not in automaton.next[self.state]:
            self.state = automaton.link[self.state]
            self.length = automaton.length[self.state]
        following = automaton.next[self.state].get(token)
        if following is not None:
            self.state = following
            self.length += 1
            self._settle()

    def matches(self) -> Iterator[_Match]:
        """Yields the matches, longest first."""
        self._settle()
        length = self.length
        for state in self.automaton.suffixes(self.state):
            yield _Match(self.automaton, state, length, self.automaton.count[state])
            length = self.automaton.length[self.automaton.link[state]]

    def _settle(self) -> None:
        """Follows splits of the state, which move its shorter strings to its suffix link."""
        links = self.automaton.link
        lengths = self.automaton.length
        while self.state > 0 and self.length <= lengths[links[self.state]]:
            self.state = links[self.state]


@dataclass(frozen=True, slots=True)
class _Match:
    """The last `length` tokens of a text, found `count` times before with something after them."""

    automaton: _Automaton
    state: int
    length: int
    count: int

    def draft(self, num_tokens_max: int) -> Draft:
        """Returns the most frequent continuation. Ties go to the smaller token id."""
        following = self.automaton.next
        counts = self.automaton.count
        tokens: list[int] = []
        chances: list[float] = []
        score = 0.0
        path = 1.0
        state = self.state
        count = self.count
        while len(tokens) < num_tokens_max and following[state] and count > 0:
            token, state = max(following[state].items(), key=lambda it: (counts[it[1]], -it[0]))
            chance = min(1.0, counts[state] / count)
            path *= chance
            count = counts[state]
            if path < CHANCE_MIN:
                break
            tokens.append(token)
            chances.append(chance)
            score += path
        return Draft(tokens, chances, score, self.length)


class _Text:
    """One request's text, and its longest matches in the swarm's finished texts."""

    def __init__(self) -> None:
        self._own = _Automaton()
        self._unread: list[int] = []
        self._recent: deque[int] = deque(maxlen=DEPTH)
        self._cursors: list[_Cursor] = []

    def extend(self, tokens: Iterable[int]) -> None:
        self._unread += tokens

    def matches(self, generations: Iterable[_Automaton]) -> Iterator[Iterator[_Match]]:
        """Finds matches in the request's own text, then in each generation, newest first."""
        yield self._own_matches()
        self._follow(generations)
        for cursor in reversed(self._cursors):
            yield cursor.matches()

    def read(self) -> None:
        """Indexes the tokens from `extend`. Call it before a query."""
        for token in self._unread:
            self._own.append(token)
            self._recent.append(token)
            for cursor in self._cursors:
                cursor.advance(token)
        self._unread.clear()

    def _own_matches(self) -> Iterator[_Match]:
        """Yields matches in the text itself, except its end, which has nothing after it."""
        own = self._own
        for state in own.suffixes(own.last):
            if own.count[state] > 1:
                yield _Match(own, state, own.length[state], own.count[state] - 1)

    def _follow(self, generations: Iterable[_Automaton]) -> None:
        """Keeps one cursor for each generation, and drops those of evicted generations."""
        known = {id(cursor.automaton): cursor for cursor in self._cursors}
        self._cursors = [
            known.get(id(automaton)) or self._new_cursor(automaton) for automaton in generations
        ]

    def _new_cursor(self, automaton: _Automaton) -> _Cursor:
        cursor = _Cursor(automaton)
        for token in self._recent:
            cursor.advance(token)
        return cursor


def _best_draft(matches: Iterable[_Match], num_tokens_max: int) -> Draft:
    """Returns the draft with the best score. `matches` must come longest first.

    A score cannot exceed the draft's length limit, so the search can stop early.
    """
    best = Draft()
    for match in matches:
        limit = min(num_tokens_max, int(FACTOR * match.length))
        if best.score >= limit:
            break
        draft = match.draft(limit)
        if draft.score > best.score:
            best = draft
    return best
