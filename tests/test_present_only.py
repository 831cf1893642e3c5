"""Only the package `upgrade/` knows of earlier releases. All other source describes the present."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
UPGRADE = ROOT / "daemon/p2pdiloco_daemon/upgrade"
SOURCES = sorted(
    path
    for package in ("p2pdiloco", "daemon/p2pdiloco_daemon", "bootstrap/p2pdiloco_bootstrap")
    for path in (ROOT / package).rglob("*")
    if path.suffix in (".py", ".js", ".html", ".css") and not path.is_relative_to(UPGRADE)
)

_PHRASES = (
    r"""(?<![./"'])0\.[1-8]\.0(?![\w/]|\.\d)""",  # Other programs' versions are quoted.
    r"(earlier|older|old|previous|first|those) releases?",
    r"releases? (up to|before|\d)",
    r"(earlier|previous|old) protocols?",
    r"protocols? \d+",
    r"(older|old) (nodes|peers|members|daemons?|runs)",
)
_MENTION = re.compile(
    "|".join(rf"\b{phrase}\b".replace(" ", r"""[\s#"]+""") for phrase in _PHRASES), re.IGNORECASE
)
"""Its spaces also match the break between two lines of a comment or of a string."""


@pytest.mark.parametrize(
    "text",
    [
        "A run of 0.3.0 has none.",
        "Earlier\n    # releases name none",
        "from protocol 9 on",
        "so that older nodes read them",
    ],
)
def test_a_mention_is_found(text: str) -> None:
    assert _MENTION.search(text)


def test_no_source_file_mentions_an_earlier_release_or_protocol() -> None:
    mentions = [
        f"{path.relative_to(ROOT)}: {mention}"
        for path in SOURCES
        for mention in (each[0] for each in _MENTION.finditer(path.read_text()))
    ]
    assert SOURCES and not mentions, "\n".join(mentions)
