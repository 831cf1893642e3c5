"""The workloads of `benchmarks.rl.war`. Only the test of that benchmark changes their sizes."""

import json
import random
import shutil
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from pydantic import JsonValue

from benchmarks.rl import agent_environment, agent_policy, review_code, tool_code
from benchmarks.rl.coding_agent import LIMITS
from benchmarks.rollouts.model_and_text import MODEL, MODULES, functions_of, source_text
from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer
from p2pdiloco.recipes import fine_tuning, for_rl
from p2pdiloco.spec import AdapterSpec, DataSpec, RunSpec

GROUP_SIZE = 4
NUM_ROWS = 64
SEED = 0
CODE_FILE = "environment.py"
PROMPTS_FILE = "prompts.jsonl"
REQUESTS = ("Explain what this function does.", "Write this function again, with type hints.")
NUM_RESULTS = 16
"""The tool results of one task, among which the calls select."""
TOKEN_CHARS_MAX = 8
"""Source code has far fewer characters per token."""

Row = dict[str, JsonValue]


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload(ABC):
    """The model, and the sizes of a step."""

    model: str = MODEL
    num_arms: int = 2
    num_groups: int
    num_turns: int
    answer_tokens_max: int
    sequence_length: int
    num_cached: int = 4
    """A worker's cache holds so many trajectories of `sequence_length`."""

    @abstractmethod
    def prepare(self, root: Path) -> RunSpec:
        """Returns the run's draft, and writes the files that it names."""

    def _draft(self, adapter: AdapterSpec, **task_keys: str) -> RunSpec:
        tuning = fine_tuning("war", self.model, DataSpec(), adapter, self.sequence_length)
        draft = for_rl(
            tuning,
            num_groups=self.num_groups,
            group_size=GROUP_SIZE,
            turns_max=self.num_turns,
            answer_tokens_max=self.answer_tokens_max,
            **task_keys,
        )
        return draft.model_copy(update={"seed": SEED})

    def _prepare_code(self, root: Path, code: str, row: Callable[[random.Random], Row]) -> RunSpec:
        shutil.copyfile(code, root / CODE_FILE)
        rng = random.Random(SEED)
        rows = (json.dumps(row(rng)) for _ in range(NUM_ROWS))
        (root / PROMPTS_FILE).write_text("\n".join(rows) + "\n")
        return self._draft(AdapterSpec(), code=CODE_FILE, prompts=PROMPTS_FILE)


@dataclass(frozen=True, slots=True, kw_only=True)
class Prose(Workload):
    """The model reads a file, and then explains or rewrites one function in each turn."""

    num_arms: int = 4
    num_turns: int = 5
    answer_tokens_max: int = 96
    sequence_length: int = 2048
    file_chars: int = 2400
    function_chars_max: int = 450

    def prepare(self, root: Path) -> RunSpec:
        return self._prepare_code(root, review_code.__file__, self._row)

    def _row(self, rng: random.Random) -> Row:
        file = source_text(rng, self.file_chars)[: self.file_chars]
        functions = rng.sample(functions_of(MODULES), self.num_turns)
        first, *later = (
            f"{source[: self.function_chars_max]}\n\n{REQUESTS[turn % len(REQUESTS)]}"
            for turn, source in enumerate(functions)
        )
        opening = f"Help me to review this file.\n\n{file}\n\n{first}"
        return {"prompt": [{"role": "user", "content": opening}], "requests": [*later]}


@dataclass(frozen=True, slots=True, kw_only=True)
class CodingAgent(Workload):
    """The task of `coding_agent.py`, played with the adapter of `agent_policy.py`."""

    num_groups: int = 1
    num_turns: int = LIMITS.turns_max
    answer_tokens_max: int = LIMITS.answer_tokens_max
    sequence_length: int = LIMITS.tokens_max

    def prepare(self, root: Path) -> RunSpec:
        start = agent_policy.cached_adapter(self.model)
        adapter = agent_policy.ADAPTER.model_copy(update={"start": str(start)})
        return self._draft(adapter, environment=agent_environment.NAME, format="chat")


@dataclass(frozen=True, slots=True, kw_only=True)
class ToolResults(Workload):
    """Short calls and long results, so that a trajectory ends at about 2,000 tokens.

    The tool answers at once, since a worker generates nothing while its environment acts.
    """

    num_groups: int = 3
    num_turns: int = 6
    answer_tokens_max: int = 12
    sequence_length: int = 2432
    num_cached: int = 3
    prompt_tokens: tuple[int, int] = (950, 1100)
    result_tokens: tuple[int, int] = (200, 240)
    """The ranges of the lengths, without the tokens of the chat template."""

    def prepare(self, root: Path) -> RunSpec:
        tokenizer = load_tokenizer(self.model)

        def source(rng: random.Random, lengths: tuple[int, int]) -> str:
            num_tokens = rng.randint(*lengths)
            text = source_text(rng, TOKEN_CHARS_MAX * num_tokens)
            tokens = tokenizer.encode(text, add_special_tokens=False)
            return str(tokenizer.decode(tokens[:num_tokens]))

        def row(rng: random.Random) -> Row:
            opening = f"Review:\n{source(rng, self.prompt_tokens)}"
            return {
                "prompt": [{"role": "user", "content": opening}],
                "results": [source(rng, self.result_tokens) for _ in range(NUM_RESULTS)],
            }

        return self._prepare_code(root, tool_code.__file__, row)


WORKLOADS: dict[str, Workload] = {
    "agent": CodingAgent(),
    "tools": ToolResults(),
    "low": Prose(num_groups=1),
    "high": Prose(num_groups=3),
}
