"""Uploads an export to the Hugging Face hub. All calls block."""

import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from huggingface_hub import HfApi, get_token
from huggingface_hub.errors import (  # type: ignore[attr-defined]
    HfHubHTTPError,
    HFValidationError,
    HTTPError,
)
from huggingface_hub.utils import validate_repo_id  # type: ignore[attr-defined]

from p2pdiloco.errors import UserError, advice_to_log_in, hf_command, one_line
from p2pdiloco_daemon.system.processes.call import serve
from p2pdiloco_daemon.workflows.export.launch import PUSH

_LOG_IN = f"{advice_to_log_in()}, with a token that may write"
_ADVICE = {
    401: _LOG_IN,
    403: "the token must be one that may write, the account must be allowed to write there, and "
    "its storage must not be full",
    404: "check the name, and that the token may see that repository",
    413: "a file is larger than the hub takes; --dtype bf16 and --gguf q8_0 make smaller ones",
    429: "too many requests were made; wait some minutes",
}
NOT_UPLOADED = "base/*"
"""The base that is exported with an adapter. It is not uploaded, because its owner has not put it
on the hub."""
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


def require_account(repository: str) -> None:
    """Checks the hub account before the export is made, or raises UserError."""
    try:
        validate_repo_id(repository)
    except HFValidationError as error:
        raise UserError(f"--push takes NAME or OWNER/NAME: {one_line(error)}") from error
    if get_token() is None:
        raise UserError(f"--push needs an account on the hub; {_LOG_IN}")
    with _as_user_errors("nothing was exported"):
        HfApi().whoami()


def require_repository(repository: str) -> None:
    """Creates a private repository if there is none, and checks that the token may write to it.

    Raises UserError otherwise.
    """
    with _as_user_errors("the training has not begun"):
        api = HfApi()
        made = api.create_repo(repository, private=True, exist_ok=True)
        # If the repository exists, `create_repo` hides that a read-only token was refused.
        api.auth_check(made.repo_id, write=True)


def push(folder: Path, repository: str, num_merges: int) -> str:
    """Uploads `folder`, and returns a line for the user.

    If the repository does not exist, it is created as a private one.
    """
    retry = hf_command("upload", "--private", repository, str(folder), ".")
    if any(folder.glob(NOT_UPLOADED)):
        retry += f" --exclude {shlex.quote(NOT_UPLOADED)}"
    has_weights = any(folder.glob("*.safetensors"))
    with _as_user_errors(f"the export is whole, and `{retry}` sends it again"):
        api = HfApi()
        made = api.create_repo(repository, private=True, exist_ok=True)
        api.upload_folder(
            repo_id=made.repo_id,
            folder_path=folder,
            commit_message=f"Export of p2pdiloco after {num_merges} merges",
            ignore_patterns=NOT_UPLOADED,
            delete_patterns=list(_SUPERSEDED) if has_weights else None,
        )
    return f"uploaded: {made}; a new repository is private until you change its settings"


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


if __name__ == "__main__":
    serve(PUSH, lambda request, _: push(*request))
