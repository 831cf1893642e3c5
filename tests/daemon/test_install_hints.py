"""The project is not on PyPI, so its name would install nothing or a stranger's package."""

import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]
FOLDERS = ("p2pdiloco", "daemon", "bootstrap", "benchmarks", "docs")
FILES = [
    *ROOT.glob("*.md"),
    *(path for name in FOLDERS for end in ("py", "md") for path in ROOT.glob(f"{name}/**/*.{end}")),
]


def test_nothing_says_to_install_the_project_by_name() -> None:
    by_name = re.compile(
        r"p2pdiloco\[|(pipx?|tool) install[\s'\"]+(-\S+[\s'\"]+)*p2pdiloco(?![-/])"
    )
    assert [path for path in FILES if by_name.search(path.read_text())] == []


def test_hints_name_the_extras_and_version_ranges_of_the_project() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    required = set(project["dependencies"]).union(*extras.values())
    text = "\n".join(path.read_text() for path in FILES)
    assert set(re.findall(r"pip install -e '\.\[(\w+)\]'", text)) <= set(extras)
    assert set(re.findall(r"pip install '([\w-]+[<>=][\d.,<>=]+)'", text)) <= required
