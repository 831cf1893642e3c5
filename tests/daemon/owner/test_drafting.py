"""Drafting inspects the model and the data once, and quickly."""

import subprocess
import sys
from pathlib import Path

import pytest

from p2pdiloco.data import sources
from p2pdiloco.spec import DataSpec
from p2pdiloco_daemon.owner.drafting.choices import choose_draft
from p2pdiloco_daemon.owner.drafting.facts import DataFacts, ModelFacts
from p2pdiloco_daemon.owner.drafting.options import DraftOptions
from p2pdiloco_daemon.owner.drafting.run_draft import draft_run

INSPECTION = """
import sys
from pathlib import Path
from p2pdiloco_daemon.owner.drafting.run_draft import DraftOptions, inspect_data, inspect_model
options = DraftOptions(model="model", data=("rows",))
model = inspect_model(options, Path(), must_settle=True)
data = inspect_data(options, model, Path("run.toml"), must_settle=True)
print(model.width, data.reading["completion_column"], {"torch", "transformers"} & set(sys.modules))
"""


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("model").mkdir()
    Path("model/config.json").write_text('{"hidden_size": 64}')
    Path("rows").mkdir()
    rows = (f"The parcel {n} came on time and whole.,{('good', 'bad')[n % 2]}" for n in range(40))
    Path("rows/a.csv").write_text("\n".join(["review,label", *rows]))


def test_inspecting_imports_neither_torch_nor_transformers() -> None:
    output = subprocess.check_output([sys.executable, "-c", INSPECTION], text=True)
    assert output.split() == ["64", "label", "set()"]


def test_a_folder_is_listed_once(monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []
    file_sources = sources.file_sources
    monkeypatch.setattr(sources, "file_sources", lambda *a: calls.append(a) or file_sources(*a))
    draft, _ = draft_run(DraftOptions(data=("rows",)), Path("run.toml"))
    assert draft.data.completion_column == "label" and len(calls) == 1


def test_the_draft_follows_from_the_facts_alone() -> None:
    model = ModelFacts(name="far/away", checkpoint="far/away", config={"hidden_size": 4096})
    data = DataFacts(
        source=DataSpec(source="files", paths=("nowhere.csv",)),
        reading={"prompt_column": "a", "completion_column": "b"},
        is_sampled=True,
    )
    draft, _ = choose_draft(DraftOptions(model="far/away", adapter="lora"), "run", model, data)
    assert (draft.inner.learning_rate, draft.data.labelled, draft.end.epochs) == (2.8e-4, True, 3)
