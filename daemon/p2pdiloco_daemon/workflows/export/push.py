"""Uploads an export to the Hugging Face hub. All calls block.

Only the files that the export has written are uploaded, since its folder may hold others by then.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from http import HTTPStatus
from pathlib import Path
from tempfile import TemporaryDirectory

from huggingface_hub import HfApi, get_token
from huggingface_hub.errors import HfHubHTTPError, HFValidationError, HTTPError  # type: ignore[attr-defined]
from huggingface_hub.utils import validate_repo_id  # type: ignore[attr-defined]

from p2pdiloco.errors import UserError, advice_to_log_in, one_line
from p2pdiloco.export.expected_prompts import PROMPTS_FILE
from p2pdiloco.files.model_files import model_files, without_local_paths
from p2pdiloco_daemon.system.processes.call import serve
from p2pdiloco_daemon.workflows.export.launch import PUSH, Repository

_LOG_IN = f"{advice_to_log_in()}, with a token that may write"
_ADVICE = {
    401: _LOG_IN,
    403: "the token must be one that may write, the account must be allowed to write there, and "
    "its storage must not be full",
    404: "check the name, and that the token may see that repository",
    413: "a file is larger than the hub takes; --dtype bf16 and --gguf q8_0 make smaller ones",
    429: "too many requests were made; wait some minutes",
}
_SUPERSEDED = (
    "model*.safetensors",
    "model.safetensors.index.json",
    "config.json",
    "adapter_config.json",
    "adapter_model.safetensors",
    "system_message.txt",
)
"""The files of an earlier export that an upload deletes from the repository. A loader would mistake
them for parts of the new export."""

_BESIDE_THE_MODEL = (
    "model.safetensors",
    "adapter_model.safetensors",
    "adapter_config.json",
    "system_message.txt",
    PROMPTS_FILE,
)
"""The files that an export writes, besides the model's own, its shards and the GGUF file with
its Modelfiles."""
_INDEX = "model.safetensors.index.json"
_GGUF_FILE = re.compile(r"\AFROM \./(?P<stem>[^/\n]+)(?P<ending>-\w+\.gguf)$", re.MULTILINE)


def require_account(repository: Repository) -> None:
    """Checks the account and the repository's visibility before any work, or raises UserError."""
    try:
        validate_repo_id(repository.name)
    except HFValidationError as error:
        raise UserError(f"--push takes NAME or OWNER/NAME: {one_line(error)}") from error
    if get_token() is None:
        raise UserError(f"--push needs an account on the hub; {_LOG_IN}")
    with _as_user_errors("nothing was exported"):
        user = HfApi().whoami()["name"]
        name = repository.name if "/" in repository.name else f"{user}/{repository.name}"
        try:
            _allowed_visibility(name, repository.may_be_public)
        except HfHubHTTPError as error:
            if error.response.status_code != HTTPStatus.NOT_FOUND:
                raise


def require_repository(repository: Repository) -> str:
    """Creates a private repository if there is none, and checks that we may upload to it.

    Returns its name and visibility in words, or raises UserError.
    """
    with _as_user_errors("the training has not begun"):
        api = HfApi()
        made = api.create_repo(repository.name, private=True, exist_ok=True)
        # If the repository exists, `create_repo` hides that a read-only token was refused.
        api.auth_check(made.repo_id, write=True)
        visibility = _allowed_visibility(made.repo_id, repository.may_be_public)
    return f"the {visibility} repository {made.repo_id}"


def push(
    folder: Path, repository: Repository, num_merges: int, subfolders: Sequence[str] = ()
) -> str:
    """Uploads the export in `folder` and its `subfolders`, and returns a line for the user.

    If the repository does not exist, it is created as a private one.
    """
    with _as_user_errors(f"the export in {folder} is whole, but not uploaded"):
        api = HfApi()
        made = api.create_repo(repository.name, private=True, exist_ok=True)
        visibility = _allowed_visibility(made.repo_id, repository.may_be_public)
        files = {
            str(Path(subfolder, name)): file
            for subfolder in ("", *subfolders)
            for name, file in _upload_files(folder / subfolder, made.repo_name).items()
        }
        has_weights = any(name.endswith(".safetensors") for name in files)
        with _staged(files) as staging:
            api.upload_folder(
                repo_id=made.repo_id,
                folder_path=staging,
                commit_message=f"Export of p2pdiloco after {num_merges} merges",
                delete_patterns=list(_SUPERSEDED) if has_weights else None,
            )
    return f"uploaded: {made}, which is {visibility}"


def _allowed_visibility(name: str, may_be_public: bool) -> str:
    """Returns "private" or "public". Raises UserError for a public repository without consent."""
    if HfApi().model_info(name).private:
        return "private"
    if not may_be_public:
        raise UserError(
            f"{name} is a public repository, so anybody could read the model and its system "
            "message, and draw rows of your data out of it; add --allow-public if you want that, "
            "or give --push a private or new repository"
        )
    return "public"


@contextmanager
def _staged(files: Mapping[str, Path | bytes]) -> Iterator[Path]:
    """Yields a temporary folder that has these contents, and links to these files."""
    with TemporaryDirectory() as staging:
        for name, file in files.items():
            path = Path(staging, name)
            path.parent.mkdir(parents=True, exist_ok=True)
            if isinstance(file, bytes):
                path.write_bytes(file)
            else:
                path.symlink_to(file.resolve(strict=True))
        yield Path(staging)


@contextmanager
def _as_user_errors(aftermath: str) -> Iterator[None]:
    """Converts the hub client's errors into a UserError whose message ends with `aftermath`."""
    try:
        yield
    except (OSError, HTTPError, ValueError, RuntimeError) as error:
        raise UserError(f"{_cause(error)}; {aftermath}") from error


def _cause(error: Exception) -> str:
    """Describes the root cause of an error, with advice.

    The client wraps the errors of uploads and of an invalid card, so this looks at the cause.
    """
    answer = error if isinstance(error, HfHubHTTPError) else error.__cause__
    if not isinstance(answer, HfHubHTTPError):
        cause = answer if isinstance(answer, Exception) else error
        return f"the hub was not reached ({one_line(cause)}); check the network"
    status = answer.response.status_code
    message = answer.server_message or str(error)
    said = " ".join(message.split())[:300]
    advice = "try again later" if status >= 500 else _ADVICE.get(status, "correct that")
    return f"the hub answers {status} ({said}); {advice}"


def _upload_files(folder: Path, name: str) -> dict[str, Path | bytes]:
    """Returns what to upload of an export: a file or its content, by its path in the repository.

    Settings lose their local paths. A GGUF file is renamed to `name`, because it has the name of
    its run, which is often that of the data.
    """
    paths = model_files(folder) | {each: folder / each for each in _weights_and_extras(folder)}
    files: dict[str, Path | bytes] = {}
    for each, path in paths.items():
        is_settings = each.endswith("config.json")
        files[each] = without_local_paths(each, path.read_bytes()) if is_settings else path
    if not any(each.endswith(".safetensors") for each in files):
        files |= _gguf_files(folder, name)
    return files


def _weights_and_extras(folder: Path) -> Iterator[str]:
    yield from (name for name in _BESIDE_THE_MODEL if (folder / name).is_file())
    if (folder / _INDEX).is_file():
        yield from json.loads((folder / _INDEX).read_bytes())["weight_map"].values()


def _gguf_files(folder: Path, name: str) -> dict[str, Path | bytes]:
    """Returns the Modelfiles, and the GGUF file that the first of them names."""
    files: dict[str, Path | bytes] = {}
    for modelfile in filter(Path.is_file, (folder / "Modelfile", folder / "Modelfile.q4_k_m")):
        text = modelfile.read_bytes().decode()
        source = _GGUF_FILE.match(text)
        if source:
            renamed = name + source["ending"]
            files[modelfile.name] = f"FROM ./{renamed}{text[source.end() :]}".encode()
            if modelfile.name == "Modelfile":
                files[renamed] = folder / (source["stem"] + source["ending"])
    return files


if __name__ == "__main__":
    serve(PUSH, lambda request, _: push(*request))
