"""`check` refuses an rl run whose workers could not generate."""

import pytest
from tiny_checkpoint import tiny_model

from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec, RunSpec
from p2pdiloco_daemon.owner.preflight.workloads.rl import require_decodable


def draft(length: int) -> RunSpec:
    return RunSpec(name="trial", data=DataSpec(sequence_length=length))


def test_a_model_that_no_engine_would_decode_rightly_is_refused() -> None:
    with pytest.raises(UserError, match="cannot generate with this RwkvForCausalLM"):
        require_decodable(tiny_model("rwkv"), draft(64))


def test_the_fallback_is_explained() -> None:
    assert require_decodable(tiny_model(), draft(64)) is None
    assert "transformers' own cache" in str(require_decodable(tiny_model("bloom"), draft(64)))


def test_a_trajectory_must_fit_the_positions_of_the_model() -> None:
    require_decodable(tiny_model(), draft(256))
    with pytest.raises(UserError, match="only 256 positions"):
        require_decodable(tiny_model(), draft(257))
