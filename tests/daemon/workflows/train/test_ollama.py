"""`train --ollama` on a machine without Ollama. `tests/clients/` has it with a real one."""

import asyncio
import shlex
from pathlib import Path

import pytest
from tiny_checkpoint import write_checkpoint

from p2pdiloco.errors import UserError
from p2pdiloco.export.ollama_fit import OllamaNeeds
from p2pdiloco.spec import AdapterSpec, GenesisSpec, RunSpec
from p2pdiloco.spec.genesis import Footprint, Manifest
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import OLLAMA_FILE
from p2pdiloco_daemon.storage.files import write_json
from p2pdiloco_daemon.system.disk import free_disk_bytes
from p2pdiloco_daemon.workflows.export.ollama_api import server_url
from p2pdiloco_daemon.workflows.export.ollama_delivery import describe_choice
from p2pdiloco_daemon.workflows.train.ollama import (
    OllamaRequest,
    _Request,
    require_space,
)


@pytest.fixture(autouse=True)
def bare_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("PATH", "HOME", "XDG_DATA_HOME", "OLLAMA_MODELS"):
        monkeypatch.setenv(name, str(tmp_path))


@pytest.fixture
def noted(tmp_path: Path) -> Path:
    """The directory of a run that was started with `--ollama tuned --gguf q8_0`."""
    write_json(tmp_path / OLLAMA_FILE, _Request(name="tuned", gguf="q8_0"))
    return tmp_path


@pytest.mark.parametrize(
    ("name", "words"),
    [("a", "not on the PATH"), ("", "takes a name"), ("a b", "takes a name"), ("a:cloud", "tag")],
)
def test_the_name_and_ollama_are_checked_before_the_run_is_built(
    name: str, words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    write_checkpoint(Path("base"))
    Path("chats.jsonl").write_text('{"question": "Why?", "answer": "Because."}\n')
    assert main(["train", "--model=base", "--data=chats.jsonl", f"--ollama={name}"]) == 2
    assert words in capsys.readouterr().err
    assert not list(Path().rglob("run.spec"))


@pytest.mark.parametrize(
    ("name", "gguf", "expected"),
    [
        (None, None, _Request(name="tuned", gguf="q8_0")),
        (None, "f16", _Request(name="tuned", gguf="f16")),
        ("tuned", None, _Request(name="tuned")),
        ("other", None, _Request(name="other")),
    ],
)
def test_an_open_request_holds_unless_the_flags_replace_it(
    noted: Path, name: str | None, gguf: str | None, expected: _Request
) -> None:
    assert OllamaRequest.wanted(noted, name, gguf, ()).request == expected


@pytest.mark.parametrize("forget", ["ollama", "all"])
def test_a_request_that_is_taken_back_stays_forgotten(noted: Path, forget: str) -> None:
    assert OllamaRequest.wanted(noted, None, None, [forget]) is None
    assert OllamaRequest.wanted(noted, None, None, ()) is None


@pytest.mark.parametrize("name", [None, "tuned"])
def test_a_run_resumes_with_a_warning_while_ollama_is_gone(
    noted: Path, name: str | None, capsys: pytest.CaptureFixture[str]
) -> None:
    OllamaRequest.wanted(noted, name, None, ()).require_ollama()
    assert "not on the PATH. The run resumes" in capsys.readouterr().err


def test_without_ollama_the_request_stays_open_and_one_command_finishes_it(noted: Path) -> None:
    folder = noted / 'Ada\'s "$(model)"'
    said = asyncio.run(OllamaRequest.wanted(noted, None, None, ()).deliver(folder))
    assert shlex.split(said.partition("finishes the job: ")[2]) == [
        *("p2pdiloco", "ollama", "tuned", str(folder)),
        *("&&", "ollama", "run", "tuned"),
    ]
    assert OllamaRequest.wanted(noted, None, None, ()) is not None


@pytest.mark.parametrize(
    ("card_bytes", "is_given", "words"),
    [
        (8 * 10**9, False, "the best type that fits"),
        (8 * 10**9, False, "take 7.0 GB, and the card has 8.0 GB"),
        (6 * 10**9, False, "none fits the card"),
        (None, False, "no graphics card"),
        (6 * 10**9, True, "as --gguf says"),
    ],
)
def test_the_choice_comes_with_its_reason(
    card_bytes: int | None, is_given: bool, words: str
) -> None:
    needs = OllamaNeeds("q4_0", 8192, 5 * 10**9, 10**9, 10**9)
    assert words in describe_choice(needs, card_bytes, is_given=is_given)


@pytest.mark.parametrize(
    ("setting", "url"),
    [
        ("", "http://127.0.0.1:11434"),
        (":8080", "http://127.0.0.1:8080"),
        (' "0.0.0.0" ', "http://0.0.0.0:11434"),
        ("::1", "http://[::1]:11434"),
        ("[::1]:8080", "http://[::1]:8080"),
        ("example.org/ollama", "http://example.org:11434/ollama"),
        ("https://example.org", "https://example.org"),
    ],
)
def test_ollama_host_is_read_as_ollama_reads_it(setting: str, url: str) -> None:
    assert str(server_url(setting)) == url


def lora_run(checkpoint_bytes: int) -> RunSpec:
    footprint = Footprint.model_construct(num_frozen_parameters=checkpoint_bytes // 4)
    genesis = GenesisSpec.model_construct(manifest=Manifest.model_construct(footprint=footprint))
    return RunSpec(name="run").model_copy(update={"adapter": AdapterSpec(), "genesis": genesis})


@pytest.mark.parametrize(
    ("checkpoint_share", "file_share", "uses_converter"),
    [(1.2, 0.0, False), (0.5, 0.35, False), (0.6, 0.05, True)],
    ids=["checkpoint", "Ollama's copy", "temporary checkpoint"],
)
def test_a_disk_without_room_for_every_file_is_refused(
    tmp_path: Path, checkpoint_share: float, file_share: float, uses_converter: bool
) -> None:
    free_bytes = free_disk_bytes(tmp_path)
    spec, file_bytes = lora_run(int(checkpoint_share * free_bytes)), int(file_share * free_bytes)
    with pytest.raises(UserError, match=r"needs up to .* are free"):
        require_space(spec, tmp_path / "new", file_bytes, uses_converter=uses_converter)


def test_a_disk_with_room_for_every_file_is_taken(tmp_path: Path) -> None:
    free_bytes = free_disk_bytes(tmp_path)
    require_space(lora_run(free_bytes // 2), tmp_path, free_bytes // 20, uses_converter=False)
