"""Measures processor time and peak memory from a text file to tokens.

    python -m benchmarks.finetuning.reading [--megabytes 100 1000]
    python -m benchmarks.finetuning.reading --megabytes 10 100 \\
        --tokenizer HuggingFaceTB/SmolLM2-135M-Instruct

The text is the King James Bible, repeated. "shards" reads, tokenizes and writes it to disk;
"0.1.0" is `learn.text.open_text`, which keeps it in memory. Each runs in a process of its own, on
one thread. The time leaves out imports; the memory includes them.
"""

import argparse
import multiprocessing
import os
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

from benchmarks.harness.reporting import RESULTS, machine, table, write
from p2pdiloco.data.reader import read_records
from p2pdiloco.data.records import DataReport, Document
from p2pdiloco.spec import DataSpec

COLUMNS = ["text MB", "shards s", "0.1.0 s", "ratio", "shards MB", "0.1.0 MB", "ratio"]

Cost = dict[str, float]


def peak_megabytes() -> float:
    """Unlike `ru_maxrss`, this does not include the peak of the parent process."""
    return int(Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0]) * 1024 / 1e6


def cost(start_s: float, before_mb: float, num_tokens: int) -> Cost:
    return {
        "processor_s": round(time.process_time() - start_s, 3),
        "peak_mb": round(peak_megabytes()),
        "before_mb": round(before_mb),
        "num_tokens": num_tokens,
    }


def to_shards(data: DataSpec) -> Cost:
    from p2pdiloco.data.examples import read_examples
    from p2pdiloco.data.shards import write_shards
    from p2pdiloco.data.tokenizer import load_tokenizer

    tokenizer, folder = load_tokenizer(data.tokenizer), Path(data.paths[0]).parent
    start = time.process_time(), peak_megabytes()
    task, examples = read_examples(data, None, tokenizer, folder, DataReport())
    summary = write_shards(examples, task, tokenizer, data.sequence_length, folder / "shards")
    return cost(*start, summary.num_tokens)


def to_memory(data: DataSpec) -> Cost:
    from p2pdiloco.learn.text import open_text, open_tokenizer

    open_tokenizer(data)
    start = time.process_time(), peak_megabytes()
    return cost(*start, len(open_text(data).tokens))


def write_text(path: Path, num_bytes: int) -> None:
    records = read_records(DataSpec(), Path(), DataReport())
    text = "".join(r.text for r in records if isinstance(r, Document)).encode("ascii", "ignore")
    with path.open("wb") as file:
        file.writelines(text[: num_bytes - start] for start in range(0, num_bytes, len(text)))


def measure(megabytes: int, tokenizer: str) -> dict[str, Any]:
    result: dict[str, Any] = {"megabytes": megabytes}
    with tempfile.TemporaryDirectory() as folder:
        write_text(path := Path(folder, "text.txt"), megabytes * 1_000_000)
        data = DataSpec(source="files", paths=(str(path),), tokenizer=tokenizer)
        for name, read in ("shards", to_shards), ("0.1.0", to_memory):
            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as child:
                result[name] = child.submit(read, data).result()
    return result


def row(run: dict[str, Any]) -> list[str]:
    cells = [str(run["megabytes"])]
    for key, digits in ("processor_s", 1), ("peak_mb", 0):
        new, old = run["shards"][key], run["0.1.0"][key]
        cells += [f"{new:.{digits}f}", f"{old:.{digits}f}", f"{new / old:.2f}"]
    return cells


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tokenizer", default="bytes")
    parser.add_argument("--megabytes", type=int, nargs="+", default=[100, 1000])
    arguments = parser.parse_args()
    os.environ["TOKENIZERS_PARALLELISM"] = "false"
    runs = [measure(megabytes, arguments.tokenizer) for megabytes in arguments.megabytes]
    result = {**machine(), "tokenizer": arguments.tokenizer, "runs": runs}
    heading = (
        f"Processor time and peak memory with the tokenizer `{arguments.tokenizer}`, one run each; "
        f"{result['cpus']} cores, load average {result['load_average']}. Of the memory for shards, "
        f"imports and tokenizer take {runs[0]['shards']['before_mb']} MB."
    )
    name = "reading" if arguments.tokenizer == "bytes" else "reading_tokenizer"
    write(RESULTS / name, result, f"{heading}\n\n{table(COLUMNS, [row(run) for run in runs])}")


if __name__ == "__main__":
    main()
