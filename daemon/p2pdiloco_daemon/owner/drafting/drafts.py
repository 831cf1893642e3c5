"""Drafts for programs that know their data, such as the demo and the benchmarks."""

from pathlib import Path

from p2pdiloco.recipes.drafts import fine_tuning, sequence_length_for
from p2pdiloco.spec import AdapterSpec, DataSpec, RunSpec
from p2pdiloco_daemon.owner.drafting.model_facts import inspect_checkpoint


def pretrained_draft(
    name: str, model: str, data: DataSpec, adapter: AdapterSpec | None, base: Path | None
) -> RunSpec:
    """Returns a draft that fine-tunes `model`, which is a folder or a name on the hub."""
    facts = inspect_checkpoint(model, base, must_settle=False)
    length = sequence_length_for(facts.config)
    return fine_tuning(name, facts.checkpoint, data, adapter, length, facts.width)
