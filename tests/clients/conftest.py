"""Starts Ollama once, on loopback and with a home of its own. `make test-clients` installs it."""

import os
import shutil
from collections.abc import Iterator

import pytest

from benchmarks.harness.model_servers import Ask, ollama_server


@pytest.fixture(scope="session", autouse=True)
def _home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Keeps all three programs out of the user's folders, and away from the user's settings."""
    missing = [name for name in ("ollama", "llama-server", "llama-cli") if not shutil.which(name)]
    if missing:
        pytest.exit(f"{', '.join(missing)} not on PATH; `make test-clients` installs them", 1)
    home = tmp_path_factory.mktemp("home")
    with pytest.MonkeyPatch.context() as patch:
        for name in [each for each in os.environ if each.startswith(("OLLAMA_", "LLAMA_"))]:
            patch.delenv(name)
        patch.setenv("HOME", str(home))
        for kind in ("DATA", "STATE", "CONFIG", "CACHE"):
            patch.setenv(f"XDG_{kind}_HOME", str(home / kind.lower()))
        yield


@pytest.fixture(scope="session")
def ask_ollama(_home: None) -> Iterator[Ask]:
    """Also points the command `ollama` to this server."""
    with ollama_server() as (ask, address), pytest.MonkeyPatch.context() as patch:
        patch.setenv("OLLAMA_HOST", address)
        yield ask
