"""Runs the code of an earlier release, from this repository's history, with today's libraries."""

import os
import subprocess
from pathlib import Path

from benchmarks.harness.launchers import Executed

ROOT = Path(__file__).parents[2]
COMMITS = {
    "0.4.0": "bd450c12589d5487326081410db1977b898bfb78",
    "0.5.0": "b5661875601fce8140b3866dcc6d1bc5c549700d",
    "0.6.0": "3f8471ea5e59c1257284c458acf028bd46692615",
    "0.7.0": "35fba5b2211b165a587362f978a395b575a5cc1d",
    "0.8.0": "f65160079d095527c056fb1228ec1a847eee9ccf",
}


def unpack_release(release: str, folder: Path) -> Executed:
    """Unpacks the release into an empty folder, and returns a launcher of its commands."""
    sources = ["p2pdiloco", "daemon", "bootstrap"]
    archive = subprocess.check_output(["git", "archive", COMMITS[release], *sources], cwd=ROOT)
    subprocess.run(["tar", "-xf", "-"], input=archive, cwd=folder, check=True)
    # Without metadata of its own, the release would report the installed version.
    metadata = folder / f"p2pdiloco-{release}.dist-info" / "METADATA"
    metadata.parent.mkdir()
    metadata.write_text(f"Metadata-Version: 2.1\nName: p2pdiloco\nVersion: {release}\n")
    roots = os.pathsep.join(map(str, (folder, folder / "daemon", folder / "bootstrap")))
    return Executed(wrapper=("env", f"PYTHONPATH={roots}"))


def defaults_of(release: str) -> str:
    """Returns the value of `defaults` in a run's file that selects the release's settings."""
    return release.rpartition(".")[0]
