"""The examples of docs/internals/extending.md, and their package as an installer leaves it."""

import re
import tomllib
from pathlib import Path

_PAGE = (Path(__file__).parents[2] / "docs/internals/extending.md").read_text()


def _blocks(language: str, text: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)


_INTRODUCTION, *_SECTIONS = _PAGE.split("\n## ")
_EXAMPLES = [(_blocks("python", section), _blocks("toml", section)[0]) for section in _SECTIONS]
PACKAGED = [(sources, spec) for sources, spec in _EXAMPLES if sources[0].startswith("# my_")]
"""The modules and the spec of each example that comes from the package."""
FORKED = [(*sources, spec) for sources, spec in _EXAMPLES if (sources, spec) not in PACKAGED]
"""The module, the registry's line and the spec of each other example."""
TASK_COMMAND = _blocks("sh", _PAGE)[0].split()[1:]
"""The words of the command that trains with the package's task."""


def write_example(folder: Path, sources: list[str], spec: str) -> None:
    """Writes each module where its first line says, and the spec under the first one's name."""
    modules = [folder / source.splitlines()[0].removeprefix("# ") for source in sources]
    for module, source in zip(modules, sources, strict=True):
        assert not module.exists()
        module.write_text(source)
    (folder / f"{modules[0].stem}.toml").write_text(spec)


def install_package(folder: Path) -> None:
    project = tomllib.loads(_blocks("toml", _INTRODUCTION)[0])["project"]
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
    for sources, spec in PACKAGED:
        write_example(folder, sources, spec)
