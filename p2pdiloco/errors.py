"""The project's exceptions, and advice that several error messages share.

    P2PDilocoError
    ├── UserError      the user's input is wrong; shown as one sentence, with exit code 2
    │   ├── NoConsentError        a member has not agreed to run the owner's code
    │   ├── DirectoryInUseError   another daemon has locked the directory
    │   ├── OutdatedError         this p2pdiloco may be too old for a run or an invite
    │   ├── TooLittleMemoryError  even the smallest way to run a model does not fit the device
    │   ├── ShortageError         the machine has too little free memory or disk space for now
    │   ├── NotConvertibleError   only llama.cpp's own converter may write this model as GGUF
    │   ├── UnsupportedModelError a rollout engine would decode the model wrongly
    │   └── NotFiniteError        a model's logits or gradients are infinite or NaN
    ├── StoreError     the disk, or a checkpoint on it, cannot be read or written
    ├── NetworkError   the node's own network process has ended
    ├── ServiceError   systemd or launchd did not do what it was asked
    ├── LibraryError   a required library is missing, damaged, or of an unsuitable version
    └── PeerError      a peer sent invalid data; the node refuses it, counts it and continues
        ├── UnsupportedRunError   the spec is authentic, but this installation cannot run it
        └── PayloadError          tensor bytes do not decode to what was announced

Every message says what happened, what was expected, what was found, and what to do.
"""

import shlex
import sys
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Literal

Obstacle = Literal["disk", "free_memory", "port"]
"""What a machine can lack for a while."""


class P2PDilocoError(Exception):
    """The base class of the project's exceptions. It is never raised directly."""


class UserError(P2PDilocoError):
    """A mistake in a configuration, invite, spec, file or argument, which the user can fix."""


class NoConsentError(UserError):
    """A member has not agreed to run the owner's code."""


class DirectoryInUseError(UserError):
    """Another daemon has locked the directory."""


class OutdatedError(UserError):
    """This p2pdiloco may be too old for a run or an invite. A command adds how to update it."""


class TooLittleMemoryError(UserError):
    """Even the smallest way to run a model has run out of memory."""


class ShortageError(UserError):
    """This machine has less free memory or disk space than the run needs."""

    def __init__(self, message: str, obstacle: Obstacle) -> None:
        super().__init__(message)
        self.obstacle = obstacle


class NotConvertibleError(UserError):
    """A model that only llama.cpp's own converter may write as GGUF."""


class UnsupportedModelError(UserError):
    """A rollout engine would decode the model wrongly."""

    def __init__(self, message: str, cause: str = "") -> None:
        super().__init__(message)
        self.cause = cause
        """The part of the message that says what the engine cannot compute."""


class NotFiniteError(UserError):
    """A model's logits or gradients are not finite. In fp16 the cause may be an overflow."""


class StoreError(P2PDilocoError):
    """The node's directory cannot be read or written as needed."""


class NetworkError(P2PDilocoError):
    """The process that carries this node's connections has ended; nobody can be reached."""


class ServiceError(P2PDilocoError):
    """The machine's service manager has failed or refused."""


class LibraryError(P2PDilocoError):
    """A library that p2pdiloco requires is missing, damaged, or does not fit the others."""


class PeerError(P2PDilocoError):
    """A peer sent something that breaks the protocol; the local node is fine."""


class UnsupportedRunError(PeerError):
    """The owner signed a spec that is not valid here. Every other peer would send the same."""


class PayloadError(PeerError):
    """Tensor bytes that are malformed, too large, of another shape, or not finite."""


def one_line(error: Exception) -> str:
    """Returns an exception's text as one short line, for quoting in our own messages."""
    return " ".join(str(error).split())[:300] or type(error).__name__


def advice_for_gated(repository: str) -> str:
    """Returns what to do when the hub answers 401 or 403, for error messages."""
    return (
        f"it is gated or private, so accept its licence at https://huggingface.co/{repository}, "
        f"then {advice_to_log_in()}"
    )


def advice_to_log_in() -> str:
    """Returns the two ways to give this installation a token of the Hugging Face hub."""
    return f"run `{hf_command('auth', 'login')}` or set HF_TOKEN"


def hf_command(*words: str) -> str:
    """Returns a command of the hub's client `hf`, by its full path if it is in this environment.

    uv and pipx put only our own command on the PATH, and not those of our dependencies.
    """
    program = Path(sys.executable).with_name("hf")
    return shlex.join([str(program) if program.exists() else "hf", *words])


def install_command(requirement: str) -> str:
    """Returns the command that adds a package to this installation, for error messages.

    The environments of pipx and uv have no pip, and their `python` is not on the PATH.
    """
    environment = Path(sys.prefix)
    if (environment / "pipx_metadata.json").exists():
        return shlex.join(["pipx", "inject", environment.name, requirement])
    if PathFinder.find_spec("pip") is None:  # the finder of setuptools would unload distutils
        return shlex.join(["uv", "pip", "install", "--python", sys.executable, requirement])
    return shlex.join([sys.executable, "-m", "pip", "install", requirement])
