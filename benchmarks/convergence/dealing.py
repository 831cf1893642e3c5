"""How often a swarm has read each example when it has read as many as the data has.

    python -m benchmarks.convergence.dealing

Real cores, shells and streams run on the virtual clock; the learners only count what they read.
Each case runs with dealt data, and with an order for each member, as before protocol 6.
"""

import tempfile
from pathlib import Path

from benchmarks.harness.convergence.dealt_epochs import CASES, times_read


def main() -> None:
    print("| case | dealt: too seldom / right / too often, % | own orders |\n| --- | --- | --- |")
    for name, case in CASES.items():
        cells = []
        for is_dealt in (True, False):
            with tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-") as directory:
                shares, n = times_read(Path(directory), case, is_dealt), case.epochs
            parts = sum(shares[:n]), shares[n], sum(shares[n + 1 :])
            cells.append(" / ".join(f"{100 * part:.1f}" for part in parts))
        print(f"| {name} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
