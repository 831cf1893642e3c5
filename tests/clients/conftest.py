"""Gives each file its own Ollama on loopback, and its own home.

Nothing here outlasts a file, since the same process goes on to other tests.
"""

import os
import shutil
from collections.abc import Iterator

import pytest

from benchmarks.harness.model_servers import Ask, ollama_server


def require(*programs: str) -> None:
    """Skips the test if a program is missing, except in CI."""
    if missing := [name for name in programs if not shutil.which(name)]:
        reason = f"{', '.join(missing)} not on PATH; `make test-all` installs the clients"
        (pytest.fail if os.environ.get("CI") else pytest.skip)(reason)


@pytest.fixture(scope="module", autouse=True)
def _home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Keeps the programs out of the user's folders, and away from the user's settings."""
    home = tmp_path_factory.mktemp("home")
    with pytest.MonkeyPatch.context() as patch:
        for name in [each for each in os.environ if each.startswith(("OLLAMA_", "LLAMA_"))]:
            patch.delenv(name)
        patch.setenv("HOME", str(home))
        for kind in ("DATA", "STATE", "CONFIG", "CACHE"):
            patch.setenv(f"XDG_{kind}_HOME", str(home / kind.lower()))
        yield


@pytest.fixture(scope="module")
def has_llama_cpp() -> None:
    require("llama-server", "llama-cli")


@pytest.fixture(scope="module")
def ask_ollama(_home: None) -> Iterator[Ask]:
    """Also points the command `ollama` to this server."""
    require("ollama")
    with ollama_server() as (ask, address), pytest.MonkeyPatch.context() as patch:
        patch.setenv("OLLAMA_HOST", address)
        yield ask
