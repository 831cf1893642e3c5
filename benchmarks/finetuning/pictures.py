"""Do two members teach SmolVLM-256M to name clothes as well as one machine with a plain peft loop?

    python -m benchmarks.finetuning.pictures FOLDER untrained swarm shuffled plain-1e-3

Each arm is stored as it ends, and is skipped if it is stored already. FOLDER keeps the pictures,
the tower's outputs, and the logs and exports of the swarms. A swarm that has finished there is not
trained again.

The data is Fashion-MNIST (arXiv 1708.07747; Debian's `dataset-fashion-mnist`). The seed draws
equally many pictures of each class from its training split, and a fixed seed draws those of its
test split. They are PNG files, with a table of their classes.

| Arm | Trains |
| --- | --- |
| `untrained` | nothing |
| `swarm` | `train --model --data` and one `join` on loopback: one thread each, and the defaults |
| `shuffled` | the same, on a table whose pictures are shuffled among its rows |
| `plain-RATE` | one thread with peft and AdamW at this peak rate; see `pictures_baseline.py` |

The plain loop has the swarm's rank, batch size and epochs. Its best rate is chosen by the test
pictures, which favours it. It also trains on the 2 % of the rows that `train` holds out.

All arms are scored alike, by transformers alone and in float32; a swarm by the export of its
final model. "Exact match" is the share of test pictures whose class the model writes word for word.
An untrained model answers in sentences, so "likeliest class" compares only the first tokens of the
ten names. The plain loop and the scoring share cached outputs of the tower, and the swarms compute
their own.

The seed is 1. None of the swarm's settings was tuned on this data.
"""

import argparse
import gzip
import subprocess
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image

from benchmarks.convergence.vision_workload import FASHION_MNIST, SIDE
from benchmarks.finetuning.pictures_baseline import Labelled, PlainMachine
from benchmarks.harness.daemons import NodeProcess, PagedDaemon, free_port
from benchmarks.harness.launchers import EXECUTED
from benchmarks.harness.reporting import RESULTS, machine, read_json, table, write
from p2pdiloco.data.image_chat.detection import LABEL_QUESTION
from p2pdiloco_bootstrap.membership.invite import PREFIX
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import read_members
from p2pdiloco_daemon.owner.preflight.signing import read_signed_spec
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.system.processes.command import cli_command

MODEL = "HuggingFaceTB/SmolVLM-256M-Instruct"
CLASSES = (
    *("T-shirt", "Trouser", "Pullover", "Dress", "Coat"),
    *("Sandal", "Shirt", "Sneaker", "Bag", "Ankle boot"),
)
TEST_SEED = 0
TRAINING_S = 4 * 3600.0

_LABELS_OFFSET, _IMAGES_OFFSET = 8, 16


def write_pictures(folder: Path, split: str, count: int, seed: int) -> list[Labelled]:
    """Writes equally many pictures of each class, and returns them in a random order."""

    def values(name: str, offset: int) -> np.ndarray:
        packed = (FASHION_MNIST / f"{split}-{name}-ubyte.gz").read_bytes()
        return np.frombuffer(gzip.decompress(packed), np.uint8, offset=offset)

    labels = values("labels-idx1", _LABELS_OFFSET)
    images = values("images-idx3", _IMAGES_OFFSET).reshape(-1, SIDE, SIDE)
    rng = np.random.default_rng(seed)
    chosen = [
        rng.permutation(np.flatnonzero(labels == label))[: count // len(CLASSES)]
        for label in range(len(CLASSES))
    ]
    folder.mkdir(parents=True, exist_ok=True)
    pictures = []
    for index in rng.permutation(np.concatenate(chosen)):
        path = folder / f"{split}-{index}.png"
        Image.fromarray(images[index]).save(path)
        pictures.append(Labelled(path, CLASSES[labels[index]]))
    return pictures


def shuffled(pictures: list[Labelled], seed: int) -> list[Labelled]:
    """Gives each row the picture of a random row."""
    order = np.random.default_rng(seed).permutation(len(pictures))
    return [Labelled(pictures[i].path, row.label) for i, row in zip(order, pictures, strict=True)]


def teach(folder: Path, pictures: list[Labelled], given: argparse.Namespace) -> None:
    """Runs `train` and a friend's `join` to their end, with their files in `folder`."""
    folder.mkdir()
    rows = (f"../pictures/{each.path.name},{each.label}" for each in pictures)
    data = folder / "clothes.csv"
    data.write_text("\n".join(["file_name,label", *rows]) + "\n")
    words = ["train", folder / "clothes.toml", "--model", given.model, "--data", data]
    words += ["--seed", given.seed, "--wait-for", 2, "--threads", 1]
    words += ["--listen", "127.0.0.1", "--port", free_port(), "--status-port", 0, "--no-upnp"]
    words += ["--dir", folder / "first", "--out", folder / "model"]
    with ExitStack() as stack:
        owner = PagedDaemon(folder / "owner", [*map(str, words)], launcher=EXECUTED)
        stack.callback(owner.end)
        friend = NodeProcess(folder / "friend", owner.line_starting(PREFIX), launcher=EXECUTED)
        stack.callback(friend.end)
        assert owner.process.wait(TRAINING_S) == 0, owner.words()


def export_final_model(folder: Path) -> Path:
    """Exports the final model of the run in `folder`, and returns the export's folder."""
    final = folder / "final"
    if not final.exists():
        words = ["export", str(final), "--from", str(folder / "first"), "--newest", "--no-evaluate"]
        subprocess.run(cli_command(*words), check=True)
    return final


def facts_of(folder: Path) -> dict[str, Any]:
    """Returns each member's merged tokens, and the settings that `train` chose."""
    signed = read_signed_spec(folder / "first")
    book = read_members(folder / "first")
    assert signed and book
    assert signed.spec.data.question == LABEL_QUESTION
    return {
        "tokens_by_member": [each.tokens_merged for each in book.members],
        "epochs": signed.spec.end.epochs,
        "learning_rate": signed.spec.inner.learning_rate,
    }


def measure(arm: str, given: argparse.Namespace) -> dict[str, Any]:
    """Trains and scores one arm."""
    folder: Path = given.folder.absolute()
    training = write_pictures(folder / "pictures", "train", given.train, given.seed)
    test = write_pictures(folder / "pictures", "t10k", given.test, TEST_SEED)
    cache = folder / f"tower-{Path(given.model).name}"
    found: dict[str, Any] = {}
    source = given.model
    if arm in ("swarm", "shuffled"):
        rows = shuffled(training, given.seed) if arm == "shuffled" else training
        place = folder / f"{arm}-{given.seed}"
        if not (place / "model").exists():
            teach(place, rows, given)
        found = facts_of(place)
        source = str(export_final_model(place))
    plain = PlainMachine(source, LABEL_QUESTION, cache)
    if arm.startswith("plain-"):
        plain.train(training, float(arm.removeprefix("plain-")), given.seed)
    return found | plain.score(test, CLASSES) | machine()


def report(arms: Mapping[str, Mapping[str, Any]]) -> str:
    rows = [
        (name, f"{arm['exact_match']:.1%}", f"{arm['likeliest_class']:.1%}", arm["test_pictures"])
        for name, arm in arms.items()
    ]
    columns = ("arm", "exact match", "likeliest class", "test pictures")
    return f"# Naming Fashion-MNIST pictures\n\n{table(columns, rows)}"


def _arm(name: str) -> str:
    if name not in ("untrained", "swarm", "shuffled"):
        float(name.removeprefix("plain-") if name.startswith("plain-") else "no rate")
    return name


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument("arms", nargs="+", type=_arm, metavar="ARM")
    parser.add_argument("--model", default=MODEL, help="SmolVLM, or another model of Idefics3")
    parser.add_argument("--train", type=int, default=200, help="pictures to train on")
    parser.add_argument("--test", type=int, default=400, help="pictures to score on")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--output", type=Path, default=RESULTS / "pictures")
    given = parser.parse_args()
    quiet_libraries()
    torch.set_num_threads(1)
    for arm in given.arms:
        name = arm if arm == "untrained" else f"{arm}, seed {given.seed}"
        if name not in read_json(given.output):
            found = measure(arm, given)
            arms = read_json(given.output) | {name: found}  # Another process may have added some.
            write(given.output, arms, report(arms), {"options": given}, name)


if __name__ == "__main__":
    main()
