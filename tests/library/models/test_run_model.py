"""Rebuilding a model from a run's files."""

from pathlib import Path

import pytest

from p2pdiloco.errors import UserError
from p2pdiloco.models.run_model import load_generation_config
from p2pdiloco.spec.files import RunFiles


def test_a_missing_file_is_named_and_not_taken_for_a_model_on_the_hub(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"generation_config\.json is missing"):
        load_generation_config(RunFiles.in_directory(tmp_path))
