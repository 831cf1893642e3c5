"""A draft reaches the child that fits it to the data, although its recipe is not applied yet."""

from pathlib import Path

import pytest

from p2pdiloco.spec import DEFAULTS
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco_daemon.preflight.launch import SurveyRequest
from p2pdiloco_daemon.system.processes.call import _decode, _encode


@pytest.mark.parametrize(
    "line", ['pacing = "calibrated"', "inner_steps = 4", "num_fragments = 40", "overlap_steps = 40"]
)
def test_a_key_that_only_fits_with_the_recipe_reaches_the_survey(tmp_path: Path, line: str) -> None:
    path = tmp_path / "run.toml"
    path.write_text(f'defaults = "{DEFAULTS}"\nname = "run"\n[sync]\n{line}\n')
    request = SurveyRequest(draft=read_spec_file(path), base=tmp_path)

    arrived = _decode(SurveyRequest, _encode(SurveyRequest, request, exclude_unset=True))

    assert arrived == request
    assert arrived.draft.sync.model_fields_set == request.draft.sync.model_fields_set
