"""The examples of docs/how-to/extending.md, and their package as an installer leaves it."""

import re
import tomllib
from pathlib import Path

_PAGE = (Path(__file__).parents[2] / "docs/how-to/extending.md").read_text()
_INTRODUCTION, *_EXAMPLES = (
    re.findall(r"```\w+\n(.*?)```", section, re.DOTALL) for section in _PAGE.split("\n## ")
)
PACKAGED = [blocks for blocks in _EXAMPLES if len(blocks) == 2]
"""The module and the spec of each example that comes from the package."""
FORKED = [blocks for blocks in _EXAMPLES if len(blocks) != 2]
"""The module, the registry's line and the spec of each other example."""


def write_example(folder: Path, source: str, spec: str) -> None:
    """Writes the module where its first line says, and the spec under the module's name."""
    module = folder / source.splitlines()[0].removeprefix("# ")
    assert not module.exists()
    module.write_text(source)
    (folder / f"{module.stem}.toml").write_text(spec)


def install_package(folder: Path) -> None:
    project = tomllib.loads(_INTRODUCTION[0])["project"]
    name, version = project["name"], project["version"]
    info = folder / f"{name.replace('-', '_')}-{version}.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
    (info / "entry_points.txt").write_text(
        "".join(
            f"[{group}]\n" + "".join(f"{key} = {value}\n" for key, value in points.items())
            for group, points in project["entry-points"].items()
        )
    )
    for source, spec in PACKAGED:
        write_example(folder, source, spec)
