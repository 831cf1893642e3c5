"""How much does an installation download on each platform?

    python -m benchmarks.download_size

It needs uv on the PATH. The sizes are those that PyPI lists for the newest files that
pyproject.toml allows, whatever is cached. `.ci/fresh` tests the installation itself.
"""

import os
import re
import subprocess
import sys
import tomllib

from benchmarks.harness.reporting import REPOSITORY, RESULTS, table, write

PLATFORMS = {
    "Linux x86-64": "x86_64-manylinux_2_28",
    "Linux arm64": "aarch64-manylinux_2_28",
    "macOS 14, Apple silicon": "aarch64-apple-darwin",
}
_CUDA = re.compile(r"nvidia-|cuda-|triton$")


def download(platform: str) -> dict[str, int]:
    """Returns the bytes by kind of package. Of several suitable wheels, the largest counts."""
    command = ["uv", "pip", "compile", "--format=pylock.toml", str(REPOSITORY / "pyproject.toml")]
    command += [f"--python={sys.executable}", f"--python-platform={platform}"]
    environment = os.environ | {"MACOSX_DEPLOYMENT_TARGET": "14.0"}
    lock = subprocess.check_output(command, env=environment, text=True)
    sizes = {"torch": 0, "cuda": 0, "others": 0}
    for package in tomllib.loads(lock)["packages"]:
        name = package["name"]
        kind = "torch" if name == "torch" else "cuda" if _CUDA.match(name) else "others"
        sizes[kind] += max(file["size"] for file in package.get("wheels") or [package["sdist"]])
    return sizes


def main() -> None:
    found = {name: download(platform) for name, platform in PLATFORMS.items()}
    rows = [
        [name, *(f"{size / 1e6:,.0f} MB" for size in (*sizes.values(), sum(sizes.values())))]
        for name, sizes in found.items()
    ]
    columns = ["Download from PyPI", "torch", "CUDA libraries", "Other packages", "Total"]
    write(RESULTS / "download_size", found, table(columns, rows), {"platforms": PLATFORMS})


if __name__ == "__main__":
    main()
