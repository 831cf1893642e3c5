"""The script with which a user of TRL would do the job of `benchmarks.finetuning.real_clock`.

Its argument is a `Job` as JSON. It imports nothing of p2pdiloco, since its imports are timed. Next
to the merged model it writes `TIMES_FILE`, with readings of the machine's monotonic clock.
"""

import json
import sys
import time
from dataclasses import asdict, dataclass
from pathlib import Path

from benchmarks.finetuning.trl_setting import TrlSetting

TIMES_FILE = "times.json"
WARMUP_STEPS = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """`data` is a file of prompts and completions, and `output` the folder for the model."""

    model: str
    data: str
    output: str
    epochs: float
    rank: int
    alpha: float
    precision: str
    rate: float
    setting: TrlSetting
    seed: int

    def command(self) -> list[str]:
        return [sys.executable, "-m", "benchmarks.finetuning.sft_script", json.dumps(asdict(self))]


def train(job: Job) -> None:
    # These are imported late, so that a `Job` can be made without them.
    import torch
    from datasets import Dataset
    from peft import LoraConfig
    from transformers import AutoModelForCausalLM, set_seed
    from trl import SFTConfig, SFTTrainer

    set_seed(job.seed)
    model = AutoModelForCausalLM.from_pretrained(
        job.model,
        dtype=torch.bfloat16 if job.precision == "bf16" else torch.float32,
        attn_implementation=job.setting.attention,
    )
    settings = SFTConfig(
        job.output,
        num_train_epochs=job.epochs,
        learning_rate=job.rate,
        warmup_steps=WARMUP_STEPS,
        bf16=job.precision == "bf16",
        seed=job.seed,
        use_cpu=True,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        **job.setting.options(),
    )
    trainer = SFTTrainer(
        model,
        settings,
        train_dataset=Dataset.from_list(json.loads(Path(job.data).read_text())),
        peft_config=LoraConfig(
            task_type="CAUSAL_LM", r=job.rank, lora_alpha=job.alpha, target_modules="all-linear"
        ),
    )
    times = {"first_step_at": time.monotonic()}
    trainer.train()
    times["last_step_at"] = time.monotonic()
    trainer.model.merge_and_unload().save_pretrained(job.output)
    trainer.processing_class.save_pretrained(job.output)
    times |= {"saved_at": time.monotonic(), "cpu_s": time.process_time()}
    Path(job.output, TIMES_FILE).write_text(json.dumps(times))


if __name__ == "__main__":
    fields = json.loads(sys.argv[1])
    train(Job(**fields | {"setting": TrlSetting(**fields["setting"])}))
