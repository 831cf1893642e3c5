"""The result of one of the doctor's checks, formatted for people and as JSON."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from enum import StrEnum

from p2pdiloco.display import printable

BOOTSTRAP_PEER = "bootstrap peer"
"""The name of the bootstrap peer's check."""


class Level(StrEnum):
    OK = "ok"
    SKIPPED = "skipped"
    """The check could not be made, and the finding's text says why."""
    WARNING = "warning"
    PROBLEM = "problem"
    """The cause keeps this machine from taking part."""


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check. A warning or a problem must come with advice."""

    check: str
    level: Level
    text: str
    advice: str | None = None
    details: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        assert self.advice or self.level in (Level.OK, Level.SKIPPED), "say what to do"

    def lines(self) -> list[str]:
        """Formats the finding, replacing any control characters that came from paths or peers."""
        level = self.level.upper() if self.level is Level.PROBLEM else self.level
        head = f"{level:<8} {self.check:<14} "
        below = (*self.details, *([f"-> {self.advice}"] if self.advice else []))
        lines = [head + self.text, *(" " * len(head) + line for line in below)]
        return [printable(line, "?") for line in lines]


def is_fine(findings: Sequence[Finding]) -> bool:
    return all(finding.level is not Level.PROBLEM for finding in findings)


def conclusion(findings: Sequence[Finding]) -> str:
    """Returns the last line of the report."""
    problems = [each.check for each in findings if each.level is Level.PROBLEM]
    if problems:
        return f"To fix: {', '.join(problems)}."
    skipped = [each.check for each in findings if each.level is Level.SKIPPED]
    return "No problem found." + (f" Not checked: {', '.join(skipped)}." if skipped else "")


def document(findings: Sequence[Finding]) -> dict[str, object]:
    """Returns the report as a JSON object."""
    return {"ok": is_fine(findings), "findings": [asdict(finding) for finding in findings]}
