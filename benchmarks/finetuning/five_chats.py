"""Does the shortest run with a friend always learn its data?

    python -m benchmarks.finetuning.five_chats [--runs 20] [-- OPTIONS OF train]

An owner and a friend teach SmolLM2-135M-Instruct the first five chats of `examples/chats.jsonl`,
with `train`, `join` and their defaults, on one thread each. Each run has a seed of its own. An
answer counts if the exported model's likeliest tokens give it exactly, and then end.
"""

import argparse
import json
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

from benchmarks.finetuning.banking import Question
from benchmarks.finetuning.real_clock_score import score
from benchmarks.harness.daemons import PagedDaemon, free_port
from benchmarks.harness.reporting import REPOSITORY, RESULTS, table, write
from p2pdiloco_bootstrap.membership.invite import PREFIX
from p2pdiloco_daemon.cli.demo import CHAT_MODEL
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import read_members
from p2pdiloco_daemon.system.libraries import quiet_libraries

OUTPUT = RESULTS / "five_chats"
CHATS = REPOSITORY / "examples" / "chats.jsonl"
NUM_CHATS = 5
NUM_PORTS = 4
TRAINING_S = 1800.0


def run(folder: Path, seed: int, port: int, options: Sequence[str]) -> dict[str, Any]:
    """Trains in a new folder, on the ports from `port` on, and scores the exported model."""
    folder.mkdir()
    rows = CHATS.read_text().splitlines()[:NUM_CHATS]
    data = folder / CHATS.name
    data.write_text("\n".join(rows))
    train = ["train", folder / "chats.toml", "--model", CHAT_MODEL, "--data", data, "--seed", seed]
    train += ["--wait-for", 2, "--dir", folder / "owner", "--out", folder / "model"]
    train += ["--listen", "127.0.0.1", "--port", port, "--status-port", port + 1]
    with ExitStack() as stack:
        owner = _start(stack, folder / "owner", [*train, *options])
        join = ["join", owner.line_starting(PREFIX), "--dir", folder / "friend"]
        join += ["--listen", f"127.0.0.1:{port + 2}", "--port", port + 3]
        _start(stack, folder / "friend", join)
        assert owner.process.wait(TRAINING_S) == 0, owner.words()
    book = read_members(folder / "owner")
    assert book
    chats = [Question(*(turn["content"] for turn in json.loads(row)["messages"])) for row in rows]
    tokens = [each.tokens_merged for each in book.members]
    return {"seed": seed, **score(folder / "model", chats), "tokens_by_member": tokens}


def _start(stack: ExitStack, directory: Path, words: Sequence[object]) -> PagedDaemon:
    daemon = PagedDaemon(directory, [*map(str, words), "--threads", "1", "--no-upnp"])
    stack.callback(daemon.end)
    return daemon


def report(runs: Sequence[dict[str, Any]]) -> str:
    num_whole = sum(each["right"] == NUM_CHATS for each in runs)
    rows = [[each["seed"], each["right"], each["loss"], each["tokens_by_member"]] for each in runs]
    listing = table(["seed", "exact answers", "loss", "merged tokens by member"], rows)
    return f"{num_whole} of {len(runs)} runs give all {NUM_CHATS} answers.\n\n{listing}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("options", nargs="*", help="of train, after --")
    parser.add_argument("--runs", type=int, default=20)
    parser.add_argument("--port", type=int, help=f"the first of {NUM_PORTS} free ports")
    parser.add_argument("--keep", type=Path, help="a new directory for the logs and models")
    parser.add_argument("--output", type=Path, default=OUTPUT)
    given = parser.parse_args()
    quiet_libraries()
    torch.set_num_threads(1)
    runs = []
    for seed in range(given.runs):
        with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as scratch:
            work = (given.keep or Path(scratch)).absolute()
            work.mkdir(exist_ok=True)
            port = given.port or free_port(NUM_PORTS)
            runs.append(run(work / str(seed), seed, port, given.options))
        write(given.output, {"runs": runs}, report(runs), {"options": given})


if __name__ == "__main__":
    main()
