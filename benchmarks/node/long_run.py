"""Do memory, descriptors and disk stay flat through thousands of merges?

    python -m benchmarks.node.long_run [--merges 2000]

A bootstrap peer and two real members train the harness's tiny model on loopback, with the default
settings. Its merges are quick, so this finds what leaks with each merge. `benchmarks.node.soak`
has an adapter of full size, and members that come and go.

The merges are divided into quarters. A process is flat by the rule of `soak_report`, and a
directory if its largest size in the last quarter exceeds that of the second and third by at most
a tenth. Directories grow and shrink with each snapshot, which is why their peaks are compared.
"""

import argparse
import tempfile
import time
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

from benchmarks.harness.launchers import EXECUTED
from benchmarks.harness.reporting import RESULTS, table, write
from benchmarks.harness.swarm import Swarm, merged
from benchmarks.node.soak import usages
from benchmarks.node.soak_report import Figures, Usage, figures_of_process

OUTPUT = RESULTS / "long_run"
SAMPLE_S = 2.0
DISK_GROWTH_MAX = 0.1


def measure(swarm: Swarm, num_merges: int) -> Figures:
    daemons = [swarm.first, swarm.join("ann"), swarm.join("bob")]
    swarm.wait_until_together()
    processes: dict[str, list[list[Usage]]] = defaultdict(lambda: [[], [], [], []])
    disk_mb = {daemon.name: [0.0] * 4 for daemon in daemons}
    began = time.monotonic()
    merges = 0
    while merges < num_merges:
        quarter = 4 * merges // num_merges
        for daemon in daemons:
            assert daemon.is_alive, daemon.words()
            for usage in usages(daemon):
                processes[f"{daemon.name}: {usage.kind}"][quarter].append(usage)
            peaks = disk_mb[daemon.name]
            peaks[quarter] = max(peaks[quarter], _num_bytes(daemon.directory) / 1e6)
        time.sleep(SAMPLE_S)
        merges = swarm.first.until("a further merge", merged(merges + 1))["merges_total"]
    return {
        "merges": merges,
        "minutes": (time.monotonic() - began) / 60,
        "processes": {
            name: figures_of_process(quarters)
            for name, quarters in processes.items()
            if any(quarters[2:])
        },
        "disk_mb": disk_mb,
    }


def _num_bytes(directory: Path) -> int:
    total = 0
    for folder, _, names in directory.walk():
        for name in names:
            with suppress(FileNotFoundError):
                total += (folder / name).lstat().st_size
    return total


def report(result: Figures) -> str:
    def listed(values: list[float], digits: int = 0) -> str:
        return ", ".join(f"{value:.{digits}f}" for value in values)

    def verdict(is_flat: bool) -> str:
        return "yes" if is_flat else "no"

    processes = [
        [name, listed(each["mb"]), listed(each["descriptors"]), verdict(each["is_flat"])]
        for name, each in result["processes"].items()
    ]
    directories = [
        [name, listed(mb, 2), verdict(mb[3] <= (1 + DISK_GROWTH_MAX) * max(mb[1:3]))]
        for name, mb in result["disk_mb"].items()
    ]
    parts = [
        f"# Two members through {result['merges']:,} merges",
        f'They took {result["minutes"]:.0f} minutes. "boot" is the bootstrap peer.',
        table(["process", "MB by quarter", "descriptors by quarter", "flat"], processes),
        table(["directory", "most MB by quarter", "flat"], directories),
    ]
    return "\n\n".join(parts)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--merges", type=int, default=2000)
    parser.add_argument("--output", type=Path, default=OUTPUT)
    given = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-") as folder,
        Swarm(Path(folder), launcher=EXECUTED) as swarm,
    ):
        result = measure(swarm, given.merges)
        write(given.output, result, report(result), {"sync": swarm.first.spec.sync})


if __name__ == "__main__":
    main()
