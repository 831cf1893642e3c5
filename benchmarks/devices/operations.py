"""Operations per trained token on the stand-in device, for short chats with LoRA.

    python -m benchmarks.devices.operations gsm8k-train.jsonl [SFTTrainer]

The host launches each operation by itself, so with small batches their number sets a GPU's speed.
Views are not counted, and attention counts as one operation, as on a recent card.

The batch and the fit are planned for the real SmolLM2-135M on a card with 24 GB, in a swarm of four
such cards at 20 Mbit/s. `check`'s estimate for a gaming card is the step time, from which the plan
takes the period. The batch also depends on the run's length, so there are two, beside the
spec's own batch.

The steps are counted on a model with the same layers and vocabulary, but a width of 16. That
changes no count, since its passes are laid out as for the real width. The time of a GPU is not
measured.

`trl.SFTTrainer` has its default batch, precision and checkpointing. accelerate does not know the
stand-in, so its batches and its loss are driven from here.

The row "before" is of the commit that its provenance names, which had no packing.
"""

import argparse
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import torch
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedModel

from benchmarks.harness import stand_in_device
from benchmarks.harness.reporting import RESULTS, read_json, table, write
from benchmarks.harness.stand_in_device import DEVICE, Events, Ledger, imitating
from p2pdiloco.learn import layout
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.hardware.devices import AMPERE
from p2pdiloco.models.memory.fit import Device, Fit, Preferences
from p2pdiloco.models.memory.ladder import plan_fit
from p2pdiloco.models.presets import parameter_shapes
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.recipes import with_defaults
from p2pdiloco.recipes.drafts import FINE_TUNING_EPOCHS
from p2pdiloco.spec import AdapterSpec, EndSpec, RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks.chat import ChatTask
from p2pdiloco_daemon.cli.demo import CHAT_MODEL
from p2pdiloco_daemon.owner.drafting.drafts import pretrained_draft
from p2pdiloco_daemon.owner.drafting.locations import data_of
from p2pdiloco_daemon.owner.preflight.build import build_run
from p2pdiloco_daemon.owner.preflight.forecast import MEMBERS, Group, forecast
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.owner.preflight.report import DataFacts
from p2pdiloco_daemon.system.libraries import quiet_libraries

OUTPUT = RESULTS / "device_operations"
CARD = Device(free_bytes=23 * 10**9, fastest="bf16", traits=AMPERE)
CARD_PARAMETER_TOKENS_PER_S = 1e13
"""The assumed card trains a model of 135 M parameters on about 75,000 tokens per second."""
CARD_OVERHEAD_S = 0.02
"""Launching the kernels of a step takes about this long, however small they are."""
UPLINK_MBIT = 20
EXAMPLES_MIN = 32
"""So many are counted in each case, or one step if that has more."""
REAL_WIDTH = 576
NARROW = {
    "hidden_size": 16,
    "intermediate_size": 16,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "head_dim": 8,
}


def batch_factors(spec: RunSpec, data: DataFacts) -> dict[str, int]:
    """Returns the multiple of the spec's batch that the card takes in a short and a long run."""
    assert spec.genesis and spec.footprint
    size = spec.genesis.num_parameters + spec.footprint.num_frozen_parameters
    steps_per_epoch = data.num_examples / spec.inner.batch_size
    step_tokens = data.num_targets / steps_per_epoch
    input_tokens = data.num_tokens / steps_per_epoch
    step_s = CARD_OVERHEAD_S + size * input_tokens / CARD_PARAMETER_TOKENS_PER_S
    gpus = Group(step_tokens=step_tokens, step_s=step_s, overhead_s=CARD_OVERHEAD_S)
    group = gpus.of(MEMBERS, UPLINK_MBIT)
    lengths = {
        f"{FINE_TUNING_EPOCHS} epochs": FINE_TUNING_EPOCHS * data.num_targets,
        "an hour": round(MEMBERS * step_tokens * 3600 / forecast(spec, group).pace.step_s),
    }
    costs = {
        name: forecast(spec.model_copy(update={"end": EndSpec(tokens=tokens)}), group).cost
        for name, tokens in lengths.items()
    }
    return {name: max(1, c.batch_factor // spec.inner.batch_steps) for name, c in costs.items()}


def narrow_model(dtype: torch.dtype) -> PreTrainedModel:
    torch.manual_seed(0)
    config = AutoConfig.from_pretrained(CHAT_MODEL, **NARROW)
    return AutoModelForCausalLM.from_config(config, dtype=dtype).train()


def count_ours(task: ChatTask, fit: Fit, batch_factor: int, ledger: Ledger) -> dict[str, Any]:
    spec, model = task.spec, narrow_model(torch.bfloat16)
    assert spec.adapter and fit.precision == "bf16"
    add_adapter(model, spec.adapter, spec.seed)
    fragments = plan_fragments(parameter_shapes(model), 1, ())
    loop = InnerLoop(model, task.batches("node"), spec.inner, fragments, DEVICE, fit=fit)
    loop.step()  # makes the optimizer's state
    assert loop._packs and not loop.remarks  # probes the model, once in a learner's life
    loop.steer(1.0, batch_factor * spec.inner.batch_steps)
    batch_size = batch_factor * spec.inner.batch_size
    num_steps = -(-EXAMPLES_MIN // batch_size)
    real_keys = layout.KEYS_PER_HIDDEN * REAL_WIDTH // NARROW["hidden_size"]
    with patch.object(layout, "KEYS_PER_HIDDEN", real_keys), ledger.recording() as events:
        num_tokens = sum(loop.step().tokens for _ in range(num_steps))
    return _figures(events, num_steps, num_tokens, batch_size) | {"fit": asdict(loop.fit)}


def count_sft(task: ChatTask, work: Path, ledger: Ledger) -> dict[str, Any]:
    from datasets import Dataset
    from peft import LoraConfig
    from trl import SFTConfig, SFTTrainer

    from benchmarks.finetuning.sft_baseline import labelled_rows

    settings = SFTConfig(output_dir=str(work / "sft"), use_cpu=True, report_to="none")
    size = settings.per_device_train_batch_size
    examples = task.batches("node").next_batch(size + EXAMPLES_MIN)
    assert isinstance(examples, Sequence)
    trainer = SFTTrainer(
        narrow_model(torch.float32),
        settings,
        train_dataset=Dataset.from_list(labelled_rows(examples)),
        processing_class=task.tokenizer,
        peft_config=LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear"),
    )
    model = trainer.model.to(DEVICE).train()
    if settings.gradient_checkpointing:
        model.activation_checkpointing_enable()
    trained = [each for each in model.parameters() if each.requires_grad]
    optimizer = torch.optim.AdamW(trained, fused=True)

    def step(batch: dict[str, torch.Tensor]) -> int:
        num_tokens = int((batch["labels"][:, 1:] != -100).sum())
        with torch.autocast(DEVICE, torch.bfloat16):
            inputs = {name: each.to(DEVICE) for name, each in batch.items()}
            loss = trainer.compute_loss(model, inputs, num_items_in_batch=num_tokens)
        loss.backward()
        torch.nn.utils.clip_grad_norm_(trained, settings.max_grad_norm)
        optimizer.step()
        optimizer.zero_grad()
        return num_tokens

    first, *batches = trainer.get_train_dataloader()
    step(first)
    with ledger.recording() as events:
        num_tokens = sum(map(step, batches))
    return _figures(events, len(batches), num_tokens, size)


def _figures(events: Events, num_steps: int, num_tokens: int, batch_size: int) -> dict[str, Any]:
    waits = events.total("sync") + events.total("to_host") + events.total("to_device")
    return {
        "batch_size": batch_size,
        "operations_per_step": round(events.total("kernel") / num_steps),
        "waits_per_step": round(waits / num_steps, 1),
        "operations_per_token": round(events.total("kernel") / num_tokens, 3),
    }


def report(found: dict[str, Any]) -> str:
    before = next(iter(found["before"].values()))["operations_per_token"]
    rows = [
        [
            f"{code}, {case}",
            *(each[key] for key in ("batch_size", "operations_per_step", "waits_per_step")),
            f"{each['operations_per_token']:.2f}",
            f"{each['operations_per_token'] / before:.3f}",
        ]
        for code, cases in found.items()
        for case, each in cases.items()
    ]
    columns = ["case", "batch", "operations per step", "reads and copies per step"]
    return table([*columns, "operations per answer token", "share of the first"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data")
    parser.add_argument("subject", nargs="?", choices=("now", "SFTTrainer"), default="now")
    arguments = parser.parse_args()
    quiet_libraries()
    ledger = stand_in_device.install()
    data = data_of([arguments.data], None)
    draft = with_defaults(pretrained_draft("operations", CHAT_MODEL, data, AdapterSpec(), None))
    with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as work, imitating(AMPERE):
        built = build_run(Inputs(draft, Path(work)), Path(work), is_kept=False)
        assert built.data
        task = ChatTask(built.spec, RunFiles.in_directory(Path(work)))
        if arguments.subject == "SFTTrainer":
            cases = {"its defaults": count_sft(task, Path(work), ledger)}
        else:
            fit = plan_fit(built.spec, CARD, Preferences())
            factors = {"the spec's batch": 1} | batch_factors(built.spec, built.data)
            cases = {name: count_ours(task, fit, n, ledger) for name, n in factors.items()}
    found = read_json(OUTPUT) | {arguments.subject: cases}
    settings = {"card": CARD, "uplink_mbit": UPLINK_MBIT, "narrow": NARROW, "inner": draft.inner}
    write(OUTPUT, found, report(found), settings, part=arguments.subject)


if __name__ == "__main__":
    main()
