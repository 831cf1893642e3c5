"""How long does `p2pdiloco runs` take on a machine with many runs?

    python -m benchmarks.node.run_list RUN [--runs 100]       (1 minute)

RUN is a finished run of this machine's owner. Its directory is copied into an empty home once for
each run, with another name and seed, and with holes in place of the content of large files. The
command is then timed from the start of Python to its exit, with the files in the page cache.
"""

import argparse
import json
import os
import resource
import shutil
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

from benchmarks.harness.reporting import RESULTS, machine, table, write
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.owner.preflight.signing import read_signed_spec, sign_spec
from p2pdiloco_daemon.storage.layout import SPEC_FILE
from p2pdiloco_daemon.storage.local_runs import named_run
from p2pdiloco_daemon.system.processes.command import cli_command

NUM_REPEATS = 9


def copy_runs(source: Path, home: Path, num_runs: int) -> None:
    signed = read_signed_spec(source)
    assert signed
    for number in range(num_runs):
        name = f"run-{number}"
        directory = home / "p2pdiloco" / "bootstrap" / name
        shutil.copytree(source, directory, copy_function=_copy_small)
        spec = signed.spec.model_copy(update={"name": name, "seed": number})
        (directory / SPEC_FILE).write_bytes(sign_spec(spec, Identity.generate()).pack())


def _copy_small(source: str, target: str) -> None:
    if source.endswith((".json", ".p2pdiloco-exports")):
        shutil.copyfile(source, target)
    else:
        with open(target, "wb") as file:
            file.truncate(os.path.getsize(source))


def measure(home: Path, num_runs: int) -> dict[str, float]:
    environment = os.environ | {"HOME": str(home), "XDG_DATA_HOME": str(home)}
    listed = subprocess.check_output(cli_command("runs", "--json"), env=environment)
    assert sum(each["score"] is not None for each in json.loads(listed)) == num_runs
    walls_s = []
    cpus_s = []
    for _ in range(NUM_REPEATS):
        cpu_s = _children_cpu_s()
        start = time.monotonic()
        subprocess.check_output(cli_command("runs"), env=environment)
        walls_s.append(time.monotonic() - start)
        cpus_s.append(_children_cpu_s() - cpu_s)
    return {"wall_s": statistics.median(walls_s), "cpu_s": statistics.median(cpus_s)}


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def main() -> None:
    parser = argparse.ArgumentParser(description="The time of `p2pdiloco runs`.")
    parser.add_argument("run", metavar="RUN", help="the finished run to copy")
    parser.add_argument("--runs", type=int, default=100)
    parser.add_argument("--output", type=Path, default=RESULTS, metavar="DIR", help="for results")
    options = parser.parse_args()
    source = named_run(options.run).peers[0].directory
    signed = read_signed_spec(source)
    assert signed
    with tempfile.TemporaryDirectory(prefix="run-list-") as home:
        copy_runs(source, Path(home), options.runs)
        result = measure(Path(home), options.runs) | machine()
    result["model"] = signed.spec.model.checkpoint
    result["files_per_run"] = sum(path.is_file() for path in source.rglob("*"))
    rows = [
        ("Runs", options.runs),
        ("Their model", result["model"]),
        ("Files in each", result["files_per_run"]),
        (f"Wall time, median of {NUM_REPEATS}", f"{result['wall_s']:.2f} s"),
        ("CPU time", f"{result['cpu_s']:.2f} s"),
    ]
    write(options.output / "run_list", result, table(["Figure", ""], rows), {"options": options})


if __name__ == "__main__":
    main()
