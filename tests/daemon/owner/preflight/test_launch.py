"""What the children of the preflight check receive from the command."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock

import psutil
import pytest

from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco_daemon.owner.preflight import launch
from p2pdiloco_daemon.owner.preflight.launch import CheckRequest, SurveyRequest
from p2pdiloco_daemon.system.processes.call import _decode, _encode


@pytest.mark.parametrize(
    "line", ['pacing = "calibrated"', "inner_steps = 4", "num_fragments = 40", "overlap_steps = 40"]
)
def test_a_key_that_only_fits_with_the_recipe_reaches_the_survey(tmp_path: Path, line: str) -> None:
    path = tmp_path / "run.toml"
    path.write_text(f'name = "run"\n[sync]\n{line}\n')
    request = SurveyRequest(draft=read_spec_file(path), base=tmp_path)

    arrived = _decode(SurveyRequest, _encode(SurveyRequest, request, exclude_unset=True))

    assert arrived == request
    assert arrived.draft.sync.model_fields_set == request.draft.sync.model_fields_set


def test_the_check_is_told_when_the_command_began(monkeypatch: pytest.MonkeyPatch) -> None:
    call_in_child = AsyncMock()
    monkeypatch.setattr(launch, "call_in_child", call_in_child)
    asyncio.run(launch.check_draft(CheckRequest(draft=RunSpec(name="run"), directory=Path())))
    _, request = call_in_child.call_args.args

    arrived = _decode(CheckRequest, _encode(CheckRequest, request, exclude_unset=True))

    assert arrived.began_at == pytest.approx(psutil.Process().create_time(), abs=1)
