"""`export --push` with the real client, against a stand-in for the hub."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from costly_cases import exhaustive
from exporting import Member
from huggingface_hub import constants
from local_hub import READ_TOKEN, TOKEN, Answer, LocalHub, local_hub
from tiny_checkpoint import write_chats, write_checkpoint

from p2pdiloco.errors import UserError, hf_command
from p2pdiloco.recipes import fine_tuning
from p2pdiloco.spec import AdapterSpec, DataSpec
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.workflows.export.launch import Repository
from p2pdiloco_daemon.workflows.export.push import push as upload
from p2pdiloco_daemon.workflows.export.push import require_account, require_repository

pytestmark = [
    pytest.mark.loopback,
    pytest.mark.filterwarnings("ignore:Use 'content=:DeprecationWarning"),  # in the client's LFS
]

Push = Callable[..., tuple[int, str]]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Path:
    write_checkpoint((root := tmp_path_factory.mktemp("run")) / "base")
    data = DataSpec(source="files", paths=(str(write_chats(root / "chats.jsonl")),))
    return Member(fine_tuning("a", "base", data, AdapterSpec(), 128), root).directory


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[LocalHub]:
    with local_hub() as running:
        monkeypatch.setattr(constants, "ENDPOINT", running.url)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_XET", True)
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_TOKEN_PATH", str(tmp_path / "token"))
        monkeypatch.setenv("HF_TOKEN", TOKEN)
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        yield running


@pytest.fixture
def push(node: Path, hub: LocalHub, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Push:
    def run(repository: str, *flags: str, to: str = "out") -> tuple[int, str]:
        words = ["export", str(tmp_path / to), "--from", str(node), "--push", repository, *flags]
        return main(words), "".join(capsys.readouterr())

    return run


def files_in(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.mark.slow
def test_a_new_repository_is_private_and_has_the_export(
    push: Push, hub: LocalHub, tmp_path: Path
) -> None:
    status, said = push("tuned")
    assert status == 0 and f"uploaded: {hub.url}/ada/tuned" in said and TOKEN not in said, said
    assert hub.repositories == {"ada/tuned": files_in(tmp_path / "out")}
    assert hub.visibility == {"ada/tuned": "private"}


@pytest.mark.slow
def test_a_model_replaces_an_adapter_and_a_gguf_file_replaces_nothing(
    push: Push, hub: LocalHub, tmp_path: Path
) -> None:
    hub.repositories["ada/tuned"] = {"notes.txt": b"mine"}
    for flags, to in ((("--adapter",), "adapter"), ((), "out"), (("--gguf",), "gguf")):
        assert push("ada/tuned", *flags, to=to)[0] == 0
    expected = {"notes.txt": b"mine"} | files_in(tmp_path / "out") | files_in(tmp_path / "gguf")
    expected["tuned-f16.gguf"] = expected.pop("a-f16.gguf")
    for name in ("Modelfile", "Modelfile.q4_k_m"):
        expected[name] = expected[name].replace(b"FROM ./a-", b"FROM ./tuned-")
    assert hub.repositories["ada/tuned"] == expected


@pytest.mark.slow
@pytest.mark.parametrize("name", ["tuned", "ada/tuned"])
def test_a_public_repository_needs_the_flag(
    push: Push, hub: LocalHub, tmp_path: Path, name: str
) -> None:
    hub.repositories["ada/tuned"] = {}
    hub.visibility["ada/tuned"] = "public"
    status, said = push(name)
    assert status == 2 and "add --allow-public" in said and not (tmp_path / "out").exists()
    # It may have become public since the first check, during the preflight or the training.
    with pytest.raises(UserError, match="add --allow-public"):
        require_repository(Repository(name))
    with pytest.raises(UserError, match="add --allow-public"):
        upload(tmp_path, Repository(name), 0)
    assert hub.repositories["ada/tuned"] == {}
    status, said = push(name, "--allow-public")
    assert status == 0 and "which is public" in said and "private" not in said


@pytest.mark.slow
@pytest.mark.parametrize("flags", [(), ("--adapter",), ("--gguf",)])
def test_only_what_the_export_wrote_is_uploaded_and_no_local_name(
    push: Push, hub: LocalHub, tmp_path: Path, flags: tuple[str, ...]
) -> None:
    assert push("first", *flags)[0] == 0
    strays = ("credentials.json", "old.safetensors", "a-q4_k_m.gguf", "checkpoint/config.json")
    for name in strays if "--gguf" in flags else (*strays, "Modelfile"):
        (tmp_path / "out" / name).parent.mkdir(exist_ok=True)
        (tmp_path / "out" / name).write_text("FROM ./a-q4_k_m.gguf")
    upload(tmp_path / "out", Repository("tuned"), 0)
    uploaded = hub.repositories["ada/tuned"]
    assert len(uploaded) == len(hub.repositories["ada/first"])
    for word in (str(tmp_path.parent), "chats.jsonl"):
        assert word.encode() not in b"".join(uploaded.values())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("repository", "token", "words"),
    [
        ("a/b/c", TOKEN, "--push takes NAME or OWNER/NAME"),
        ("tuned", "", f"needs an account on the hub; run `{hf_command()} auth login` or set HF_"),
        ("tuned", "hf_revoked", "answers 401 (Invalid user token"),
    ],
)
def test_name_and_token_are_checked_before_the_export(
    push: Push,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    repository: str,
    token: str,
    words: str,
) -> None:
    monkeypatch.setenv("HF_TOKEN", token)
    status, said = push(repository)
    assert status == 2 and words in said and not (tmp_path / "out").exists()


@pytest.mark.parametrize("name", ["tuned", "ada/tuned"])
def test_train_accepts_a_token_that_may_write_to_a_new_or_an_existing_repository(
    hub: LocalHub, name: str
) -> None:
    require_repository(Repository(name))
    assert require_repository(Repository(name)) == "the private repository ada/tuned"
    assert hub.visibility == {"ada/tuned": "private"}


def test_train_refuses_a_read_only_token_although_the_repository_exists(
    hub: LocalHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    hub.repositories["ada/tuned"] = {}
    monkeypatch.setenv("HF_TOKEN", READ_TOKEN)
    require_account(Repository("ada/tuned"))
    with pytest.raises(UserError, match=r"403.*one that may write.*the training has not begun"):
        require_repository(Repository("ada/tuned"))


REFUSALS: list[tuple[str, Answer, str]] = [
    ("/repos/create", (403, {"error": "read token"}), "403 (read token); the token must"),
    ("/repos/create", (429, {"error": "rate limit"}), "wait some minutes"),
    ("/validate-yaml", (400, {"errors": [{"message": "bad license"}]}), "bad license"),
    ("/preupload/", (404, {"error": "not found"}), "check the name"),
    ("/objects/batch", (403, {"error": "storage limit reached"}), "storage limit reached"),
    ("/commit/", (413, {"error": "too large"}), "larger than the hub takes"),
    ("/repos/create", (503, {"error": "maintenance"}), "try again later"),
]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "answer", "words"), [*REFUSALS[:2], *(exhaustive(*each) for each in REFUSALS[2:])]
)
def test_a_refusal_is_told_and_the_export_is_kept(
    push: Push, hub: LocalHub, tmp_path: Path, path: str, answer: Answer, words: str
) -> None:
    hub.refusals[path] = answer
    status, said = push("tuned")
    assert status == 2 and words in said and "is whole, but not uploaded" in said
    assert (tmp_path / "out" / "model.safetensors").exists() and not any(hub.repositories.values())


@pytest.mark.slow
def test_a_hub_that_is_not_there_is_told(push: Push, hub: LocalHub) -> None:
    hub.shutdown()
    hub.server_close()
    status, said = push("tuned")
    assert status == 2 and "the hub was not reached" in said
