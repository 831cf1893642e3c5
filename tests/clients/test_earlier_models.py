"""No way into a real Ollama loses a model that it has."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from exporting import Member
from tiny_checkpoint import write_chats, write_checkpoint

from benchmarks.harness.model_servers import Ask
from p2pdiloco.recipes import fine_tuning
from p2pdiloco.spec import AdapterSpec, DataSpec
from p2pdiloco_daemon.cli.main import main

pytestmark = [pytest.mark.loopback, pytest.mark.slow]


class Store:
    """An Ollama without models, and a member who can export."""

    def __init__(self, ask: Ask, node: Path) -> None:
        self._ask = ask
        self._node = node
        self._folder = node.parent / "gguf"

    def models(self) -> dict[str, str]:
        return {each["name"]: each["digest"][:12] for each in self._ask("api/tags")["models"]}

    def export(self, folder: Path, name: str) -> None:
        flags = [f"--from={self._node}", f"--ollama={name}", "--no-evaluate"]
        assert main(["export", str(folder), *flags]) == 0

    def give(self, name: str, line: str) -> int:
        """Imports a model that differs from the others by this line of its Modelfile."""
        modelfile = self._folder / "Modelfile.edited"
        modelfile.write_text(f"{(self._folder / 'Modelfile').read_text()}{line}\n")
        return main(["ollama", name, str(modelfile)])


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("run")
    write_checkpoint(root / "base")
    data = DataSpec(source="files", paths=(str(write_chats(root / "chats.jsonl")),))
    node = Member(fine_tuning("tuned", "base", data, AdapterSpec(), 128), root).directory
    gguf = node.parent / "gguf"
    assert main(["export", str(gguf), f"--from={node}", "--gguf", "--no-evaluate"]) == 0
    return node


@pytest.fixture
def store(ask_ollama: Ask, node: Path) -> Iterator[Store]:
    store = Store(ask_ollama, node)
    yield store
    subprocess.run(["ollama", "rm", *store.models()], check=True, capture_output=True)


def test_every_replacement_keeps_the_earlier_model_however_the_name_is_spelt(store: Store) -> None:
    names = ["chats", "Chats", "library/chats:LATEST", "chats:v2", "CHATS:V2"]
    for number, name in enumerate(names, start=1):
        assert store.give(name, f"SYSTEM {number}") == 0
        assert len(set(store.models().values())) == len(store.models()) == number


def test_a_kept_model_is_kept_again_if_its_own_tag_is_taken(store: Store) -> None:
    store.give("chats", "SYSTEM one")
    [first] = store.models().values()
    store.give("chats", "SYSTEM two")
    store.give(f"chats:earlier-{first}", "SYSTEM three")
    assert store.models()[f"chats:earlier-{first}-2"] == first
    assert len(set(store.models().values())) == 3


def test_an_export_keeps_the_earlier_model_and_its_repeat_adds_nothing(
    store: Store, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    store.give("chats", "SYSTEM earlier")
    [earlier] = store.models().values()
    store.export(tmp_path / "first", "chats")
    assert f"is kept as chats:earlier-{earlier}" in capsys.readouterr().out
    models = store.models()
    assert models[f"chats:earlier-{earlier}"] == earlier != models["chats:latest"]
    store.export(tmp_path / "again", "chats")
    assert store.models() == models


def test_an_import_that_stops_halfway_loses_nothing_and_can_be_repeated(store: Store) -> None:
    store.give("chats", "SYSTEM earlier")
    [earlier] = store.models().values()
    assert store.give("chats", "NONSENSE") == 2
    assert store.models()["chats:latest"] == earlier
    assert store.give("chats", "SYSTEM later") == 0
    assert sorted(store.models()) == [f"chats:earlier-{earlier}", "chats:latest"]
