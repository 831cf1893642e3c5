"""Stands in for `vllm serve` where vLLM is not installed, with the routes that the worker calls.

It computes with transformers and peft, and imports the logits processor as vLLM does. The tests
that use it also run against the real server, where there is one. It neither drafts nor caches.
"""

import argparse
import asyncio
import json
import os
import sys
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import torch
from aiohttp import web

METRICS = """\
vllm:cache_config_info{block_size="16",num_gpu_blocks="257"} 1.0
# TYPE vllm:spec_decode_num_draft_tokens_total counter
vllm:spec_decode_num_draft_tokens_total 0.0
# TYPE vllm:spec_decode_num_accepted_tokens_total counter
vllm:spec_decode_num_accepted_tokens_total 0.0
"""
FAULT = "STAND_IN_FAULT"
"""The variable that names what it ignores: the `processor` or the `adapter`."""


def install(folder: Path) -> Path:
    """Writes the program `vllm` into a folder, and returns it."""
    program = folder / "vllm"
    program.write_text(f'#!/bin/sh\nexec "{sys.executable}" -P "{__file__}" "$@"\n')
    program.chmod(0o755)
    return program


class StandIn:
    def __init__(self, checkpoint: str, processor: str) -> None:
        interface = SimpleNamespace(LogitsProcessor=object)
        sys.modules["vllm.v1.worker.gpu.sample.logits_processor"] = interface
        module, name = processor.split(":")
        self._processor_type = getattr(import_module(module), name)
        self._checkpoint, self._models = checkpoint, {}

    async def load(self, request: web.Request) -> web.Response:
        from peft import PeftModel
        from transformers import AutoModelForCausalLM

        body = await request.json()
        model = AutoModelForCausalLM.from_pretrained(self._checkpoint, dtype=torch.float32)
        if os.environ.get(FAULT) != "adapter":
            model = PeftModel.from_pretrained(model, body["lora_path"])
        self._models[body["lora_name"]] = model.eval().requires_grad_(False)
        return web.Response()

    async def unload(self, request: web.Request) -> web.Response:
        del self._models[(await request.json())["lora_name"]]
        return web.Response()

    async def complete(self, request: web.Request) -> web.StreamResponse:
        body, response = await request.json(), web.StreamResponse()
        model, tokens = self._models[body["model"]], body["prompt"]
        processor = self._processor_type(None, None)
        processor.add_request(3, SimpleNamespace(extra_args=body["vllm_xargs"]))
        await response.prepare(request)
        for num_left in reversed(range(body["max_tokens"])):
            logits = model(torch.tensor([tokens])).logits[:, -1]
            slot, position = torch.tensor([[3], [len(tokens) - 1]])
            if os.environ.get(FAULT) != "processor":
                processor.apply(logits, SimpleNamespace(expanded_idx_mapping=slot, pos=position))
            tokens.append(int(logits.argmax()))
            is_last = not num_left or tokens[-1] in body["stop_token_ids"]
            choice = {
                "token_ids": tokens[-1:],
                "logprobs": {"token_logprobs": [float(logits.max())]},
                "finish_reason": "stop" if is_last else None,
            }
            await response.write(f"data: {json.dumps({'choices': [choice]})}\n\n".encode())
            await asyncio.sleep(0.002)
            if is_last:
                break
        await response.write(b'data: {"choices": [], "usage": {}}\n\ndata: [DONE]\n\n')
        return response

    async def metrics(self, _request: web.Request) -> web.Response:
        return web.Response(text=METRICS)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    for argument in ("command", "checkpoint", "--uds", "--logits-processors"):
        parser.add_argument(argument)
    given, _ = parser.parse_known_args()
    server, app = StandIn(given.checkpoint, given.logits_processors), web.Application()
    app.router.add_get("/health", server.metrics)
    app.router.add_get("/metrics", server.metrics)
    app.router.add_post("/v1/load_lora_adapter", server.load)
    app.router.add_post("/v1/unload_lora_adapter", server.unload)
    app.router.add_post("/v1/completions", server.complete)
    web.run_app(app, path=given.uds, handler_cancellation=True)
