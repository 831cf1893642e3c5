"""What a check finds out about the code that a run carries. It is part of `check --json`."""

from pydantic import BaseModel, JsonValue

from p2pdiloco.data.records import DataReport


class Contents(BaseModel):
    """What an owner's code offers, and the shape of its prompts."""

    rewards: list[str]
    """The names of the functions and methods that give rewards."""
    has_environment: bool
    tools: list[JsonValue]
    columns: list[str] = []
    num_training_rows: int = 0
    num_held_out_rows: int = 0


class CodeFacts(BaseModel):
    """The code and prompts of an RL run, and the rewards that made-up answers got."""

    name: str
    digest: str
    contents: Contents
    files: DataReport
    num_answers: int
    reward_min: float
    reward_max: float
