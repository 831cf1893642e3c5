"""A run that is sketched from a model's config has the footprint that the check measures later."""

from pathlib import Path

import pytest
from costly_cases import exhaustive
from tiny_checkpoint import tiny_model, write_checkpoint
from tiny_vlm import write_vlm

from p2pdiloco.recipes import fine_tuning, with_defaults
from p2pdiloco.spec import AdapterSpec, DataSpec
from p2pdiloco_daemon.owner.preflight.build import build_run
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.owner.preflight.language_model import sketch_run

REPLACED_BY_PASSES = {"activation_bytes_per_token", "checkpointed_bytes_per_token"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model_type", "task", "adapter"),
    [
        ("llama", "chat", AdapterSpec()),
        exhaustive("llama", "chat", None),
        exhaustive("gemma3", "text", AdapterSpec()),
        exhaustive("idefics3", "pictures", AdapterSpec()),
    ],
)
def test_a_sketch_has_the_footprint_of_the_built_run(
    model_type: str, task: str, adapter: AdapterSpec | None, tmp_path: Path
) -> None:
    if model_type == "llama":
        write_checkpoint(tmp_path / "base", tiny_model(tie_word_embeddings=True))
    else:
        write_vlm(tmp_path / "base", model_type)
    draft = fine_tuning("a", "base", DataSpec(source="own"), adapter, 128)
    draft = with_defaults(draft.model_copy(update={"task": task}))
    built = build_run(Inputs(draft, tmp_path), tmp_path / "run", is_kept=False).spec
    sketched = sketch_run(Inputs(draft, tmp_path), task)
    assert sketched.genesis.num_parameters == built.genesis.num_parameters
    expected = built.footprint.model_dump(exclude=REPLACED_BY_PASSES)
    assert sketched.footprint.model_dump(exclude=REPLACED_BY_PASSES) == expected
