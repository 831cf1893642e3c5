"""How much accuracy do the small types of `--gguf` cost, beside llama-quantize's Q4_K_M?

    python -m benchmarks.finetuning.gguf_accuracy DATA WORK llama.cpp
    python -m benchmarks.finetuning.gguf_accuracy DATA WORK Ollama

`train` teaches SmolLM2-135M-Instruct the job `intents` of `benchmarks.finetuning.real_clock`, with
seed 0. DATA has banking77-train.csv and banking77-test.csv. The run stays in the folder WORK, and
is not trained again if it has finished there.

The model is exported in f16 and in each small type, and llama-quantize makes Q4_K_M from the file
in f16. The named program answers the job's 400 test questions greedily, one at a time. An answer is
right if it is exactly the label. Bits per weight are the bits of the whole file over the model's
parameters. Names of files after the program, such as q5_0, measure only those again.

llama-server, llama-quantize and ollama must be on the PATH. conda-forge's llama.cpp has no AVX, and
takes over 20 minutes for the file in f16 alone. For the stored result, its server therefore had a
libggml-cpu that was compiled for AVX2 from the source of ggml 0.11.1, given with LD_PRELOAD.
"""

import argparse
import subprocess
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from gguf import GGUFReader

from benchmarks.finetuning import banking
from benchmarks.finetuning.banking import Question
from benchmarks.finetuning.real_clock_job import TIMEOUT_S, Workload
from benchmarks.finetuning.real_clock_members import HELD_OUT_STRIDE
from benchmarks.harness.model_servers import llama_cpp, llama_cpp_version, ollama
from benchmarks.harness.reporting import RESULTS, read_json, table, write
from p2pdiloco.export.gguf_types import GGUF_TYPES
from p2pdiloco.export.modelfile import in_four_bits
from p2pdiloco.models.checkpoint import load_config
from p2pdiloco.models.skeleton import meta_model
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.workflows.demo.options import CHAT_MODEL
from p2pdiloco_daemon.workflows.export.checkpoint import export_checkpoint

OUTPUT = RESULTS / "gguf_accuracy"
SEED = 0
ANSWER_TOKENS = 24
UNQUANTIZED = "f16"
SMALL_TYPES = [kind for kind, each in GGUF_TYPES.items() if each.bits < 8]
BASELINE = "Q4_K_M"
COLUMNS = ("file", "MB", "bits per weight", "right", "accuracy", "weights by type")


class Export(NamedTuple):
    weights: Path
    modelfile: Path


def train(workload: Workload, work: Path) -> None:
    """Runs `train` on loopback, which leaves the run in `work`/run and its model beside it."""
    work.mkdir(parents=True, exist_ok=True)
    data = work / "job.csv"
    held_out = work / "held-out.csv"
    banking.write_questions(data, workload.train)
    banking.write_questions(held_out, workload.test[::HELD_OUT_STRIDE])
    words = ["train", work / "job.toml", "--out", work / "model", "--dir", work / "run"]
    words += ["--model", CHAT_MODEL, "--data", data, "--eval-data", held_out]
    words += ["--epochs", workload.epochs, "--seed", SEED, "--threads", 1, "--no-evaluate"]
    words += ["--listen", "127.0.0.1", "--no-upnp"]
    command = [sys.executable, "-m", "p2pdiloco_daemon.cli.main", *map(str, words)]
    subprocess.run(command, stdin=subprocess.DEVNULL, timeout=TIMEOUT_S, check=True)


def write_exports(run: Path, folder: Path) -> dict[str, Export]:
    """Returns the unquantized export, the baseline and the small types, by their names."""
    exact = _exported(run, folder, UNQUANTIZED)
    baseline = Export(*in_four_bits(exact.weights))
    command = ["llama-quantize", str(exact.weights), str(baseline.weights), BASELINE, "1"]
    subprocess.run(command, capture_output=True, check=True)
    small = {kind: _exported(run, folder, kind) for kind in SMALL_TYPES}
    return {UNQUANTIZED: exact, BASELINE: baseline, **small}


def _exported(run: Path, folder: Path, kind: str) -> Export:
    export_checkpoint(run, folder / kind, gguf=kind, evaluates=False)
    return Export(next((folder / kind).glob("*.gguf")), folder / kind / "Modelfile")


def in_llama_cpp(export: Export, questions: Sequence[Question]) -> tuple[str, list[str]]:
    """Returns the program's version and its answers."""
    body = {"temperature": 0, "max_tokens": ANSWER_TOKENS}
    bodies = [body | {"messages": each.chat()["prompt"]} for each in questions]
    with llama_cpp(export.weights) as (ask, _):
        replies = [ask("v1/chat/completions", each) for each in bodies]
    return llama_cpp_version(), [reply["choices"][0]["message"]["content"] for reply in replies]


def in_ollama(export: Export, questions: Sequence[Question]) -> tuple[str, list[str]]:
    """Returns the program's version and its answers."""
    options = {"temperature": 0, "num_thread": 1, "num_predict": ANSWER_TOKENS}
    body = {"model": "intents", "stream": False, "options": options}
    bodies = [body | {"messages": each.chat()["prompt"]} for each in questions]
    with ollama() as (ask, create):
        create("intents", export.modelfile)
        replies = [ask("api/chat", each) for each in bodies]
        version = ask("api/version")["version"]
    return version, [reply["message"]["content"] for reply in replies]


PROGRAMS = {"llama.cpp": in_llama_cpp, "Ollama": in_ollama}


def weights_by_type(file: Path) -> dict[str, int]:
    counts: Counter[str] = Counter()
    for tensor in GGUFReader(file).tensors:
        counts[tensor.tensor_type.name] += tensor.n_elements
    return dict(counts.most_common())


def measure(
    program: str, names: Sequence[str], work: Path, questions: Sequence[Question]
) -> dict[str, Any]:
    """Returns the size of each named file, and its accuracy in one of `PROGRAMS`."""
    labels = [each.category for each in questions]
    files = {}
    with TemporaryDirectory(dir=work) as scratch:
        exports = write_exports(work / "run", Path(scratch))
        for name in names or exports:
            version, answers = PROGRAMS[program](exports[name], questions)
            files[name] = {
                "bytes": exports[name].weights.stat().st_size,
                "right": _num_equal(answers, labels),
                "weights": weights_by_type(exports[name].weights),
            }
            print(f"{name}: {files[name]['right']} right", file=sys.stderr)
    num_parameters = meta_model(load_config(str(work / "model"))).num_parameters()
    return {"version": version, "parameters": num_parameters, "tested": len(labels), "files": files}


def _num_equal(first: Sequence[str], second: Sequence[str]) -> int:
    return sum(one == other for one, other in zip(first, second, strict=True))


def report(stored: Mapping[str, Any]) -> str:
    head = (
        "Command: `python -m benchmarks.finetuning.gguf_accuracy DATA WORK PROGRAM`. "
        f"SmolLM2-135M-Instruct after the job `intents`. {BASELINE} is made by llama-quantize, and "
        "the other files by `export --gguf`."
    )
    parts = ["# Accuracy of the GGUF types", head]
    for program, result in stored.items():
        parts.append(f"In {program} {result['version']}, on {result['tested']} test questions:")
        parts.append(table(COLUMNS, [_row(name, result) for name in result["files"]]))
    return "\n\n".join(parts)


def _row(name: str, result: Mapping[str, Any]) -> tuple[object, ...]:
    file = result["files"][name]
    shares = {kind: count / result["parameters"] for kind, count in file["weights"].items()}
    return (
        name,
        f"{file['bytes'] / 1e6:.0f}",
        f"{8 * file['bytes'] / result['parameters']:.2f}",
        file["right"],
        f"{file['right'] / result['tested']:.2%}",
        ", ".join(f"{share:.0%} {kind}" for kind, share in shares.items() if share >= 0.005),
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("data", type=Path)
    parser.add_argument("work", type=Path)
    parser.add_argument("program", choices=PROGRAMS)
    parser.add_argument("files", nargs="*")
    options = parser.parse_args()
    quiet_libraries()
    workload = Workload.read(options.data, is_tiny=False)
    if not (options.work / "model").exists():
        train(workload, options.work)
    result = measure(options.program, options.files, options.work, workload.test)
    stored = read_json(OUTPUT)
    result["files"] = stored.get(options.program, {}).get("files", {}) | result["files"]
    stored[options.program] = result
    settings = workload.facts() | {"seed": SEED, "types": GGUF_TYPES}
    write(OUTPUT, stored, report(stored), settings, options.program)


if __name__ == "__main__":
    main()
