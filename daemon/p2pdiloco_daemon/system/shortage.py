"""What a machine can lack for a while, and the error that says so."""

from typing import Literal

from p2pdiloco.errors import UserError

Obstacle = Literal["disk", "free_memory", "port"]


class ShortageError(UserError):
    """This machine has less free memory or disk space than the run needs."""

    def __init__(self, message: str, obstacle: Obstacle) -> None:
        super().__init__(message)
        self.obstacle = obstacle
