"""Each example of docs/how-to/extending.md works after adding one file and one line."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.slow
@pytest.mark.exhaustive
def test_the_examples_work_in_a_copy_of_the_package(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "p2pdiloco", tmp_path / "p2pdiloco")
    for section in (ROOT / "docs/how-to/extending.md").read_text().split("\n## ")[1:]:
        add_example(tmp_path, *re.findall(r"```\w+\n(.*?)```", section, re.DOTALL))
    subprocess.run(
        [sys.executable, Path(__file__).with_name("use_extensions.py")],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path])},
        check=True,
    )


def add_example(root: Path, source: str, line: str, spec: str) -> None:
    module = root / source.splitlines()[0].removeprefix("# ")
    assert not module.exists() and line.count("\n") == 1
    module.write_text(source)
    registry, table = root / "p2pdiloco" / "registry.py", line[: line.index("[") + 1]
    registry.write_text(registry.read_text().replace(f"\n{table}", f"\n{line}{table}", 1))
    (root / f"{module.stem}.toml").write_text(spec)
