"""llama.cpp's server and Ollama, from the PATH, on loopback and with one thread."""

import json
import os
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

from benchmarks.harness.daemons import free_port

START_S = 120.0
ANSWER_S = 900.0
CHAT_OPTIONS = "-c 512 -np 1 --jinja --no-warmup"
OLLAMA_OPTIONS = {"temperature": 0, "num_thread": 1, "num_ctx": 512}

Ask = Callable[..., Any]
"""Takes a route and a JSON body, and returns the JSON answer."""


@contextmanager
def llama_cpp(
    weights: Path, options: str = CHAT_OPTIONS, program: str = "llama-server"
) -> Iterator[tuple[Ask, int]]:
    """Also gives the id of its process."""
    port = free_port()
    arguments = f"--host 127.0.0.1 --port {port} -t 1 {options}".split()
    with _serving([program, "-m", str(weights), *arguments], {}, port, "health") as served:
        yield served


@contextmanager
def ollama_server() -> Iterator[tuple[Ask, str]]:
    """Also gives its address, for OLLAMA_HOST. Its models are temporary."""
    port = free_port()
    address = f"127.0.0.1:{port}"
    with TemporaryDirectory() as home:
        settings = {"HOME": home, "OLLAMA_HOST": address, "OLLAMA_NO_CLOUD": "1"}
        settings["OLLAMA_MODELS"] = f"{home}/models"
        with _serving(["ollama", "serve"], settings, port, "api/version") as (ask, _):
            yield ask, address


@contextmanager
def ollama() -> Iterator[tuple[Ask, Callable[[str, Path], object]]]:
    """Also gives `ollama create`, which takes a name and a Modelfile."""
    with ollama_server() as (ask, address):

        def create(name: str, modelfile: Path) -> None:
            command = ["ollama", "create", name, "-f", str(modelfile)]
            settings = os.environ | {"OLLAMA_HOST": address}
            done = subprocess.run(command, env=settings, capture_output=True)
            assert done.returncode == 0, done.stderr[-500:]

        yield ask, create


def llama_cpp_version() -> str:
    told = subprocess.run(["llama-server", "--version"], capture_output=True, text=True).stderr
    line = next(line for line in told.splitlines() if line.startswith("version"))
    return line.split()[-1].strip("()")  # the commit, since packagers leave the number at 1


@contextmanager
def _serving(
    command: Sequence[str], settings: dict[str, str], port: int, health: str
) -> Iterator[tuple[Ask, int]]:
    with TemporaryDirectory() as scratch, (log := Path(scratch, "log")).open("w") as output:
        server = subprocess.Popen(command, env=os.environ | settings, stdout=output, stderr=output)
        try:
            deadline = time.monotonic() + START_S
            while not _answers(port, health):
                assert server.poll() is None and time.monotonic() < deadline, log.read_text()[
                    -2000:
                ]
                time.sleep(0.1)
            yield partial(_ask, port), server.pid
        except OSError as error:
            error.add_note(log.read_text(errors="replace")[-2000:])
            raise
        finally:
            server.terminate()
            server.wait()


def _answers(port: int, route: str) -> bool:
    try:
        return bool(_ask(port, route))
    except HTTPError as error:  # The server is still loading.
        error.close()
        return False
    except OSError:
        return False


def _ask(port: int, route: str, body: object = None) -> Any:
    data = None if body is None else json.dumps(body).encode()
    request = Request(
        f"http://127.0.0.1:{port}/{route}", data, {"Content-Type": "application/json"}
    )
    with build_opener(ProxyHandler({})).open(request, timeout=ANSWER_S) as response:
        return json.load(response)
