"""Starts `vllm serve` on a Unix socket, and speaks its HTTP API.

The server runs in vLLM's own Python environment, as a child of the rollout worker. It gets token
ids, not text, and leaves the sampling to our logits processor (`processor.py`). Each new policy is
loaded as a LoRA adapter.

The server is in the group of the worker's process, so the node ends both together. If the node is
killed, a guard does that, since vLLM's engine outlives its parent and would keep its VRAM.

Adapters are passed in memory files: one every few seconds would wear a disk.
"""

import asyncio
import json
import os
import shutil
import subprocess
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import asdict
from functools import cached_property
from pathlib import Path
from typing import Any

import aiohttp
import psutil
import torch
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from p2pdiloco.display import printable
from p2pdiloco.errors import UserError, one_line
from p2pdiloco.rollout import sampling
from p2pdiloco.rollout.request import Running
from p2pdiloco_bootstrap.children import guarded_group, process_tree
from p2pdiloco_daemon.system.kernel import memfd_create

START_S = 1200.0
"""A first start compiles the model, which takes minutes."""
CALL_S = 300.0
"""The deadline of any call but a completion, which the node's watchdog covers."""
_POLL_S = 0.5
_EXIT_S = 2.0
"""A dying server drops its connections some time before it exits."""
_LOG_TAIL_BYTES = 1 << 16
_SOCKET = "vllm.sock"
_ENVIRONMENT = {
    "VLLM_ALLOW_RUNTIME_LORA_UPDATING": "1",
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_HOST_IP": "127.0.0.1",
    "VLLM_API_KEY": "",  # the socket is in a private directory
    "VLLM_LOGGING_LEVEL": "WARNING",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "HF_HUB_OFFLINE": "1",
}
_OPTIONS = (
    *("--uds", _SOCKET, "--logits-processors", "processor:KeyedSampling"),
    *("--logprobs-mode", "processed_logits", "--generation-config", "vllm"),
    *("--enable-lora", "--enable-prefix-caching", "--enable-prompt-tokens-details"),
    *("--skip-tokenizer-init", "--return-tokens-as-token-ids", "--disable-uvicorn-access-log"),
)


class VllmFailed(UserError):
    """vLLM cannot take the model, has refused a call, or has ended."""


class Server:
    """One vLLM process."""

    def __init__(self, command: Sequence[str], directory: Path, device: torch.device) -> None:
        """Starts the server. `directory` is recreated for the processor, the socket and the log."""
        _lay_out(directory)
        self._directory = directory
        self._log = directory / "vllm.log"
        with self._log.open("wb") as log, ExitStack() as stack:
            self._process = subprocess.Popen(
                [*command, *_OPTIONS],
                cwd=directory,
                env=os.environ | _ENVIRONMENT | _only(device) | {"PYTHONPATH": str(directory)},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                process_group=stack.enter_context(guarded_group()),
            )
            self._group = stack.pop_all()
        self._family = set(process_tree(self._process.pid))
        """The server's processes. They are recorded early, since they cannot be found once it has
        died."""
        # A socket's path has at most 107 bytes, so the socket is reached through this descriptor.
        self._handle = os.open(directory, os.O_PATH)
        self._adapters: deque[tuple[Path, int]] = deque()
        """The folder and memory file of the newest adapter, and of the one before it, which vLLM
        may read again for a request that it has yet to abort."""

    @cached_property
    def _session(self) -> aiohttp.ClientSession:
        """The HTTP session. It is created on first use, since it needs a running event loop."""
        return aiohttp.ClientSession(
            "http://localhost",
            connector=aiohttp.UnixConnector(
                f"/proc/self/fd/{self._handle}/{_SOCKET}", force_close=True, limit=0
            ),
            timeout=aiohttp.ClientTimeout(CALL_S),
            read_bufsize=1 << 22,  # the first event of a completion repeats the prompt
        )

    @property
    def has_ended(self) -> bool:
        return self._process.poll() is not None

    def require_running(self) -> None:
        if self.has_ended:
            raise self._failure(f"vLLM ended with exit code {self._process.returncode}")

    async def until_ready(self) -> None:
        """Waits until the server is healthy, and records its processes. Raises VllmFailed."""
        with suppress(TimeoutError):
            async with asyncio.timeout(START_S):
                while True:
                    self.require_running()
                    self._family.update(process_tree(self._process.pid))
                    with suppress(aiohttp.ClientError):
                        async with self._session.get("/health", raise_for_status=True):
                            return
                    await asyncio.sleep(_POLL_S)
        raise self._failure(f"vLLM did not start within {START_S / 60:.0f} minutes")

    async def load_adapter(self, config: str, weights: bytes) -> None:
        """Loads an adapter under a new name, and unloads the previous one.

        The name also keys vLLM's prefix cache.
        """
        last = self._adapters[-1][0] if self._adapters else None
        folder = self._directory / str(int(last.name) + 1 if last else 0)
        self._adapters.append((folder, _write_adapter(folder, config, weights)))
        body = {"lora_name": folder.name, "lora_path": str(folder)}
        await self._text("POST", "/v1/load_lora_adapter", body)
        if last:
            await self._text("POST", "/v1/unload_lora_adapter", {"lora_name": last.name})
        if len(self._adapters) > 2:
            folder, memory_fd = self._adapters.popleft()
            shutil.rmtree(folder)
            os.close(memory_fd)

    async def complete(self, running: Running) -> AsyncGenerator[Mapping[str, Any]]:
        """Yields the events of a streamed completion under the newest adapter; the last has the
        usage. Closing the iterator aborts the request."""
        request = running.request
        body = {
            "model": self._adapters[-1][0].name,
            "prompt": list(running.tokens),
            "max_tokens": running.num_left,
            "stop_token_ids": sorted(request.stop_tokens),
            "ignore_eos": True,
            # vLLM samples greedily. Our logits processor reads the real settings from `vllm_xargs`,
            # and leaves only the token that they give.
            "temperature": 0,
            "vllm_xargs": {"p2pdiloco": json.dumps([request.trajectory, asdict(request.sampling)])},
            "logprobs": 0,  # This asks for the chosen token's value, without alternatives.
            "return_token_ids": True,
            "stream": True,
            "stream_options": {"include_usage": True},
        }
        async with self._call("POST", "/v1/completions", body, timeout_s=None) as response:
            async for line in response.content:
                if line.startswith(b"data: {"):  # This skips blank lines and the final `[DONE]`.
                    event = json.loads(line.removeprefix(b"data: "))
                    if "error" in event:
                        raise self._failure(f"vLLM failed in a completion: {event['error']}")
                    yield event

    async def metrics(self) -> dict[str, Sample]:
        families = text_string_to_metric_families(await self._text("GET", "/metrics"))
        return {sample.name: sample for family in families for sample in family.samples}

    async def close(self) -> None:
        await self._session.close()
        for process in self._family:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        self._group.close()
        self._process.wait()
        psutil.wait_procs(self._family, _EXIT_S)  # until their VRAM is free
        for descriptor in (self._handle, *(fd for _, fd in self._adapters)):
            os.close(descriptor)

    async def _text(self, method: str, path: str, body: object = None) -> str:
        async with self._call(method, path, body, CALL_S) as response:
            return await response.text()

    @asynccontextmanager
    async def _call(
        self, method: str, path: str, body: object, timeout_s: float | None
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Yields a successful response. Raises VllmFailed, with the exit code if vLLM has ended."""
        timeout = aiohttp.ClientTimeout(timeout_s)
        try:
            async with self._session.request(method, path, json=body, timeout=timeout) as response:
                if not response.ok:
                    raise self._failure(f"vLLM refused {path}: {await response.text():.300}")
                yield response
        except (aiohttp.ClientError, TimeoutError) as error:
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(_EXIT_S)
            self.require_running()
            raise self._failure(f"vLLM did not answer {path}: {one_line(error)}") from error

    def _failure(self, what: str) -> VllmFailed:
        """Returns an error that also quotes the first error near the end of vLLM's log.

        That error has usually caused the later ones.
        """
        with self._log.open("rb") as log:
            log.seek(max(0, self._log.stat().st_size - _LOG_TAIL_BYTES))
            lines = log.read().decode(errors="replace").splitlines()
        # "rror: " matches both "ValueError: " and "error: ".
        errors = [line for line in lines if "rror: " in line and "WARNING" not in line]
        cause = f" ({printable(errors[0][-300:])})" if errors else ""
        return VllmFailed(f"{what}{cause}; see {self._log}")


def _only(device: torch.device) -> dict[str, str]:
    """Returns the variables that hide every other GPU, or all of them from a worker on the CPU."""
    listed = os.environ.get("CUDA_VISIBLE_DEVICES")
    index = device.index or 0
    own = listed.split(",")[index] if listed else str(index)
    return {"CUDA_VISIBLE_DEVICES": own if device.type == "cuda" else ""}


def _lay_out(directory: Path) -> None:
    """Recreates the directory, with a copy of the modules of ours that vLLM imports.

    Putting our own environment on vLLM's path would replace its torch.
    """
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(mode=0o700, parents=True)
    package = directory / "p2pdiloco"
    (package / "rollout").mkdir(parents=True)
    (package / "__init__.py").touch()
    shutil.copy(sampling.__file__, package / "rollout")
    shutil.copy(Path(__file__).with_name("processor.py"), directory)


def _write_adapter(folder: Path, config: str, weights: bytes) -> int:
    """Writes a folder in peft's format, and returns the memory file that holds its weights."""
    memory_fd = memfd_create("adapter")
    with open(memory_fd, "wb", closefd=False) as file:
        file.write(weights)
    folder.mkdir()
    (folder / "adapter_config.json").write_text(config)
    (folder / "adapter_model.safetensors").symlink_to(f"/proc/{os.getpid()}/fd/{memory_fd}")
    return memory_fd
