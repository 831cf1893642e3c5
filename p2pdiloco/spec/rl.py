"""The table [rl] of the run spec."""

from typing import Annotated, Literal, Self

from pydantic import AfterValidator, Field, model_validator

from p2pdiloco import registry
from p2pdiloco.spec.section import Section

TRAJECTORY_TOKENS_MAX = 1 << 16
"""The most tokens of an RL trajectory. At up to 12 bytes each, they must fit a message of 1 MiB.

The task `rl` checks `data.sequence_length` against this.
"""
ROWS_MAX = 96
"""The most sequences that a rollout worker generates at once. Below this, its memory decides.

More rows would need ever larger steps to fill them.
"""
HELD_MAX = 4096
"""The most trajectories in one step. A rollout worker keeps the last turn of at most this many, and
lists them in its reports."""
GROWING_GROUPS = 12
"""With `num_groups = 0`, a step grows with the swarm, and has a multiple of this many prompts."""


def _known_environment(text: str) -> str:
    registry.environment_key(text)
    return text


class RlSpec(Section):
    """Reinforcement learning; see docs/reference/rl.md."""

    environment: Annotated[str, AfterValidator(_known_environment)] = "guess"
    """A built-in task, for tests. `guess`: find a number below ten from hints; `sums` or `sums:N`:
    add two numbers up to 99 or N; `calculator` or `calculator:N`: add two up to 9999 or N with a
    tool, for which answer_tokens_max must be 16 with bytes; `reasoning-gym:NAME`: questions from
    that generator of the package. A trajectory that a limit cuts off gets 0."""
    code: str | None = Field(default=None, min_length=1)
    """In place of an environment: a Python file with reward functions, tools or a class with reset
    and step, relative to this file (docs/how-to/rl.md). Each member must agree to run it."""
    prompts: str | None = Field(default=None, min_length=1)
    """The tasks for that code: a file of rows, each with a `prompt` or another question that SFT
    reads, and any other columns. It is sent to every member."""
    code_timeout_s: float = Field(default=10.0, ge=0.1, le=60)
    """The time limit of a reply by its tools or its environment, after which the trajectory is
    lost."""
    reward_timeout_s: float = Field(default=300.0, ge=0.1, le=3600)
    """The time limit for scoring one group, after which the group is lost."""
    code_memory_mb: int = Field(default=1024, ge=64, le=1 << 20)
    """The memory that its process may take."""
    format: Literal["line", "text", "chat"] | None = None
    """`chat`: the model's chat template; `text`: one running text; in both, an end token ends an
    answer. `line`: running text in which a line break does too. Left out, the environments above
    use `line`, and others `chat` if the model has a template."""
    num_groups: int = Field(default=8, ge=0, le=HELD_MAX)
    """Prompts per step. With 0, a step has a multiple of 12 that keeps the members' GPUs busy."""
    growth_max: int = Field(default=4, ge=1, le=HELD_MAX)
    """With num_groups = 0: the largest such multiple."""
    group_size: int = Field(default=16, ge=2, le=HELD_MAX)
    """Trajectories per prompt, whose rewards are compared with each other."""
    turns_max: int = Field(default=4, ge=1, le=1024)
    """Answers that a trajectory may have."""
    answer_tokens_max: int = Field(default=1, ge=0, le=1 << 16)
    """The most tokens of one answer. With 0, only data.sequence_length limits it."""
    # Far below this minimum, the scaled logits overflow float32.
    temperature: float = Field(default=1.0, ge=0.001, le=2)
    """The sampling temperature."""
    variant: Literal["dapo", "grpo", "dr_grpo"] = "dapo"
    """The loss: how it is averaged, its upper clip (0.28 in dapo, else 0.2), and whether
    advantages are divided by their deviation (not in dr_grpo)."""
    kl_weight: float = Field(default=0.0, ge=0, le=10)
    """The weight of the KL penalty against a reference policy. It costs a forward pass and a copy
    of the model."""
    reference_steps: int = Field(default=16, ge=1)
    """Merges after which the current policy becomes the reference."""
    lag_max: int = Field(default=1, ge=0, le=64)
    """The most merges by which a learner may be ahead of an episode. Older episodes are dropped."""
    load_in_4bit: bool = False
    """Whether every member holds the adapter's base in 4 bits (QLoRA), so that smaller GPUs can
    join."""

    @property
    def num_groups_min(self) -> int:
        """The prompts of a step that has not grown."""
        return self.num_groups or GROWING_GROUPS

    @property
    def num_groups_max(self) -> int:
        """The prompts of the largest step, which is a multiple of `num_groups_min`."""
        num_fitting = HELD_MAX // (GROWING_GROUPS * self.group_size)
        return self.num_groups or GROWING_GROUPS * min(self.growth_max, num_fitting)

    @model_validator(mode="after")
    def _prompts_have_code(self) -> Self:
        if self.prompts and not self.code:
            raise ValueError("prompts needs code, the Python file that rewards the answers")
        return self

    @model_validator(mode="after")
    def _step_is_bounded(self) -> Self:
        if self.num_groups_min * self.group_size > HELD_MAX:
            raise ValueError(
                f"a step has at most {HELD_MAX} trajectories, got num_groups "
                f"{self.num_groups_min} * group_size {self.group_size}"
            )
        return self
