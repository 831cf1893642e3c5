"""The memory of a LoRA run on a model of Llama 3.1 8B's shape. Needs Linux and 60 GB of disk.

    python -m benchmarks.finetuning.eight_b FOLDER [ARM ...] [--layers 32]

FOLDER keeps the checkpoint, which has random weights in bf16, and the run that `new` and
`bootstrap` make of it with their defaults. Its examples have about 1,024 tokens.

    card, mac    A learner plans, loads the base and takes two short steps on the stand-in, with
                 the free memory that `check` assumes for a card of 8 GB or a Mac of 16 GB. The
                 device's peak is that of its tensors. The host's is the resident memory of the
                 process, mapped files included, less the tensors of the device.
    export, gguf, q8_0    The command, on the run's first weights and without a score. The peak is
                 that of all its processes, as in `benchmarks.finetuning.real_size`.

A step at this size would take hours on a CPU, so the stand-in allocates the results of matrix
products, attention and dequantization, and fills them with zeros. So it does when it quantizes for
the card, which has one kernel for that. For the Mac it runs bitsandbytes' generic code.
"""

import argparse
import asyncio
import json
import multiprocessing
import shutil
import threading
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import psutil
import torch
from safetensors.torch import save_file
from transformers import LlamaConfig

from benchmarks.finetuning.real_size import command
from benchmarks.harness import stand_in_device
from benchmarks.harness.devices.real_sizes import SHAPE
from benchmarks.harness.launchers import EXECUTED
from benchmarks.harness.reporting import RESULTS, read_json, table, write
from benchmarks.harness.signed_run import signed_spec
from benchmarks.harness.stand_in_device import DEVICE, LEDGER, imitating
from benchmarks.harness.swarm import Swarm
from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer
from p2pdiloco.models.hardware.devices import AMPERE, MPS
from p2pdiloco.models.memory.fit import Device, Preferences, learner_bytes
from p2pdiloco.models.memory.ladder import plan_fit
from p2pdiloco.models.skeleton import meta_model
from p2pdiloco.spec import ModelSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco.tasks import open_task
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.cli.demo import CHAT_MODEL
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import lock_after_commands
from p2pdiloco_daemon.owner.drafting.defaults import resolve_draft
from p2pdiloco_daemon.owner.preflight import draft_check, signing
from p2pdiloco_daemon.owner.preflight.machines import CARD_TAKEN_BYTES
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.system.sensors import MAC_FREE_SHARE

OUTPUT = RESULTS / "eight_b"
SHARD_BYTES = 5 * 10**9
LEARNERS = {
    "card": (AMPERE, (8 << 30) - CARD_TAKEN_BYTES),
    "mac": (MPS, int(MAC_FREE_SHARE * (16 << 30))),
}
EXPORTS = {"export": (), "gguf": ("--gguf",), "q8_0": ("--gguf", "q8_0")}


def write_checkpoint(folder: Path, num_layers: int) -> None:
    """Every tensor is a slice of one random vector, which saves minutes."""
    tokenizer = load_tokenizer(CHAT_MODEL)
    ends = {"bos_token_id": tokenizer.bos_token_id, "eos_token_id": tokenizer.eos_token_id}
    config = LlamaConfig(**SHAPE, **ends, num_hidden_layers=num_layers, dtype="bfloat16")
    config.architectures = ["LlamaForCausalLM"]
    shapes = {name: each.shape for name, each in meta_model(config).state_dict().items()}
    noise = 0.02 * torch.randn(10_000_019, generator=torch.Generator().manual_seed(0)).bfloat16()
    starts = np.cumsum([2 * shape.numel() for shape in shapes.values()]) // SHARD_BYTES
    files = {name: f"model-{n:05}.safetensors" for name, n in zip(shapes, starts, strict=True)}
    config.save_pretrained(folder)
    tokenizer.save_pretrained(folder)

    def tensor(index: int, shape: torch.Size) -> torch.Tensor:
        values = noise.roll(index).repeat(1 + shape.numel() // len(noise))[: shape.numel()]
        return values.view(shape) if len(shape) > 1 else torch.ones_like(values)

    for file in sorted(set(files.values())):
        names = [(i, name) for i, name in enumerate(shapes) if files[name] == file]
        save_file({n: tensor(i, shapes[n]) for i, n in names}, folder / file, {"format": "pt"})
    index = {"metadata": {}, "weight_map": files}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index))


def make_run(work: Path, num_layers: int) -> None:
    """Signs the run without its test step, and starts the bootstrap peer once. Nearly all tokens
    of an example are its answer's."""
    write_checkpoint(work / "base", num_layers)
    answers = (" ".join(map(str, range(first, first + 246))) for first in range(100, 300))
    rows = (json.dumps({"question": f"Count from {a[:3]}.", "answer": a}) for a in answers)
    (work / "chats.jsonl").write_text("\n".join(rows))
    options = ("--model", work / "base", "--data", work / "chats.jsonl", "--adapter", "lora")
    command({"peak_bytes": {}, "wall_s": {}}, "new", work / "run.toml", *options)
    draft, owner = (
        resolve_draft(read_spec_file(work / "run.toml"), work),
        Identity.load_or_create(work / "run.key"),
    )
    with (
        lock_after_commands(work / "boot"),
        patch.object(
            signing,
            "check_draft",
            lambda request, *_: asyncio.to_thread(draft_check.try_draft, request),
        ),
        patch.object(draft_check, "_try_model", lambda *_: None),
    ):
        asyncio.run(
            signing.prepare_run(
                draft, owner, work / "boot", work, lambda r: print(*r.lines(), sep="\n")
            )
        )
    with Swarm(work, spec=None, launcher=EXECUTED) as swarm:
        swarm.first.leave()


def learn(bootstrap_peer: Path, arm: str) -> dict[str, Any]:
    """For a process of its own."""
    quiet_libraries()
    row, free_bytes = LEARNERS[arm]
    spec = signed_spec(bootstrap_peer)
    fit = plan_fit(spec, Device(free_bytes, row.precision, traits=row), Preferences())
    inner = spec.inner.model_copy(update={"batch_size": fit.micro_batch_size})
    task = open_task(
        spec.model_copy(update={"inner": inner}), RunFiles.in_directory(bootstrap_peer)
    )
    stand_in_device.install(memory_bytes=free_bytes)
    libraries = _skip_arithmetic(quantizes_at_once=arm == "card")
    process, peaks, is_loaded = psutil.Process(), [0], threading.Event()

    def watch() -> None:
        while not is_loaded.wait(0.01):
            peaks.append(process.memory_info().rss - LEDGER.used_bytes)

    with imitating(row):
        (watcher := threading.Thread(target=watch)).start()
        try:
            trainer = task.trainer(task.fitted_model(fit, DEVICE), "member", DEVICE, fit)
        finally:
            is_loaded.set()
            watcher.join()
        load_bytes, LEDGER.peak_bytes = LEDGER.peak_bytes, 0
        tokens = [trainer.step().tokens]  # makes the moments
        trainer.steer(1.0, 2 * inner.batch_steps)  # the second pass finds the first's gradients
        tokens.append(trainer.step().tokens)
    assert trainer.fit == fit and all(tokens) and libraries
    return {
        "fit": f"{fit.precision}, micro-batches of {fit.micro_batch_size}, "
        f"checkpointing {'on' if fit.gradient_checkpointing else 'off'}",
        "tokens": spec.footprint and spec.footprint.example_tokens_max,
        "estimate_bytes": learner_bytes(spec, fit, row),
        "step_bytes": LEDGER.peak_bytes,
        "load_bytes": load_bytes,
        "host_bytes": max(peaks),
    }


def _skip_arithmetic(quantizes_at_once: bool) -> list[torch.library.Library]:
    import bitsandbytes  # noqa: F401  # defines its operations

    def zeros(op: Any, *args: Any, **options: Any) -> Any:
        def on(device: str, make: Any, each: Any) -> Any:
            return make(each, device=device) if isinstance(each, torch.Tensor) else each

        shapes = partial(on, "meta", torch.empty_like)
        results = op(*map(shapes, args), **{name: shapes(v) for name, v in options.items()})
        made = partial(on, DEVICE, torch.zeros_like)
        return tuple(map(made, results)) if isinstance(results, tuple) else made(results)

    library: Any = torch.library.Library
    aten, bnb = library("aten", "IMPL"), library("bitsandbytes", "IMPL")
    attention = "_scaled_dot_product_flash_attention_for_cpu"
    for name in ("mm", "bmm", attention, f"{attention}_backward"):
        aten.impl(name, partial(zeros, getattr(torch.ops.aten, name).default), "PrivateUse1")
    conversions = ["dequantize_4bit", "quantize_4bit"] if quantizes_at_once else ["dequantize_4bit"]
    for name in conversions:
        kernel = partial(zeros, getattr(torch.ops.bitsandbytes, name).default)
        bnb.impl(name, kernel, "PrivateUse1", allow_override=True)
    return [aten, bnb]


def export(work: Path, arm: str) -> dict[str, Any]:
    found: dict[str, Any] = {"peak_bytes": {}, "wall_s": {}}
    options = ("--from", work / "boot", "--no-evaluate", *EXPORTS[arm])
    command(found, "export", folder := work / "export", *options)
    written = sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())
    shutil.rmtree(folder)
    return {"host_bytes": found["peak_bytes"]["export"], "written_bytes": written}


def report(found: dict[str, Any]) -> str:
    def gb(arm: str, *names: str) -> list[str]:
        return [f"{found[arm][f'{name}_bytes'] / 1e9:.2f}" for name in names]

    sizes = ("estimate", "step", "load", "host")
    learners = [
        [a, found[a]["layers"], found[a]["fit"], *gb(a, *sizes)] for a in LEARNERS if a in found
    ]
    exports = [[a, found[a]["layers"], *gb(a, "host", "written")] for a in EXPORTS if a in found]
    peaks = ["estimate, GB", "device in a step", "device while loading", "host while loading"]
    return "\n\n".join(
        [
            table(["stand-in for", "layers", "fit", *peaks], learners),
            table(["command", "layers", "peak, GB", "written, GB"], exports),
        ]
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("arms", nargs="*", metavar="ARM", default=[*LEARNERS, *EXPORTS])
    parser.add_argument("--layers", type=int, default=32, help="of a new checkpoint")
    parser.add_argument("--output", type=Path, default=OUTPUT)
    arguments = parser.parse_args()
    if not ((work := arguments.folder.absolute()) / "boot").exists():
        make_run(work, arguments.layers)
    spec = signed_spec(work / "boot").model_copy(update={"model": ModelSpec(checkpoint="base")})
    layers = LlamaConfig.from_pretrained(work / "base").num_hidden_layers
    for arm in arguments.arms:
        if arm in EXPORTS:
            figures = export(work, arm)
        else:
            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as fresh:
                figures = fresh.submit(learn, work / "boot", arm).result()
        found = read_json(arguments.output) | {arm: figures | {"layers": layers}}
        write(arguments.output, found, report(found), {"spec": spec}, part=arm)


if __name__ == "__main__":
    main()
