"""Teaches a checkpoint to call the tools of `demo --task agent`, in a child process."""

import asyncio
import time
from pathlib import Path
from types import NoneType
from typing import TYPE_CHECKING

from pydantic import BaseModel

from p2pdiloco.errors import UserError
from p2pdiloco.spec import AdapterSpec
from p2pdiloco_daemon.system.processes.call import ChildFailed, ChildFunction, call_in_child, serve
from p2pdiloco_daemon.system.signals import interruptible
from p2pdiloco_daemon.workflows.demo.orders import demonstrations
from p2pdiloco_daemon.workflows.demo.orders_tools import Shop

if TYPE_CHECKING:
    from transformers import PreTrainedModel, PreTrainedTokenizerBase

NUM_STEPS = 20
BATCH_SIZE = 4
NUM_DEMONSTRATIONS = NUM_STEPS * BATCH_SIZE
LEARNING_RATE = 2e-3
"""The learning rate at the first step. It falls linearly to 0."""

CHAT_TEMPLATE = """\
{% set start = bos_token or "" %}
{% if tools %}
{{ start }}system
Tools:{% for tool in tools | map(attribute="function") | sort(attribute="name") %}
 {{ tool.name }}({{ tool.parameters.properties | join(", ") }}){% endfor %}
{{ eos_token }}
{% endif %}
{% for message in messages %}
{{ start }}{{ message.role }}
{% if message.role == "assistant" %}
{% generation %}
{{ message.content }}{% for call in message.tool_calls or [] %}
@{{ call.function.name }} {{ call.function.arguments | tojson }}{% endfor %}
{{ eos_token }}{% endgeneration %}
{% else %}
{{ message.content }}{{ eos_token }}{% endif %}

{% endfor %}
{% if add_generation_prompt %}
{{ start }}assistant
{% endif %}
"""
"""SmolLM2's chat format, extended by tools, which its own template ignores.

A call is written as `@name {arguments}`, since JSON schemas and tags would triple an episode's
tokens.
"""


class WarmStart(BaseModel, frozen=True):
    """What the child process is asked to do."""

    checkpoint: str
    folder: Path
    """The folder that receives the tuned checkpoint, with CHAT_TEMPLATE."""


WARM_UP = ChildFunction("p2pdiloco_daemon.workflows.demo.warm_start", WarmStart, NoneType, NoneType)


def write_warm_start(checkpoint: str, folder: Path) -> None:
    """Tunes the checkpoint on the demonstrations, and saves it. Raises UserError if that fails."""
    try:
        with interruptible():
            asyncio.run(call_in_child(WARM_UP, WarmStart(checkpoint=checkpoint, folder=folder)))
    except ChildFailed as error:
        raise UserError(f"the warm start failed: {error}") from error


def _write_here(request: WarmStart) -> None:
    """Does the work of `write_warm_start`, in the child process."""
    from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer, save_tokenizer
    from p2pdiloco.learn.mixed_precision import bf16_is_faster
    from p2pdiloco.models.adapters import add_adapter
    from p2pdiloco.models.checkpoint import load_checkpoint

    tokenizer = load_tokenizer(request.checkpoint)
    model = load_checkpoint(request.checkpoint)
    tokenizer.chat_template = CHAT_TEMPLATE
    in_bf16 = bf16_is_faster(model.num_parameters(), "cpu", time.process_time)
    adapted = add_adapter(model, AdapterSpec(), seed=0)
    _imitate(model, tokenizer, in_bf16)
    adapted.merge_and_unload().bfloat16().save_pretrained(request.folder)
    save_tokenizer(tokenizer, request.folder)


def _imitate(model: PreTrainedModel, tokenizer: PreTrainedTokenizerBase, in_bf16: bool) -> None:
    """Trains for one epoch on the assistant's turns of the demonstrations."""
    import torch
    from torch.nn.utils.rnn import pad_sequence

    from p2pdiloco.learn.shortcuts import objection_to_trees
    from p2pdiloco.tasks.rl.gradient import generated_logprobs

    shop = Shop()
    chats = tokenizer.apply_chat_template(
        list(demonstrations(NUM_DEMONSTRATIONS)),
        tools=[shop.get_order, shop.get_customer, shop.get_product],
        return_assistant_tokens_mask=True,
    )
    tokens_BT, mask_BT = (
        pad_sequence(list(map(torch.tensor, chats[key])), batch_first=True)
        for key in ("input_ids", "assistant_masks")
    )
    parameters = [each for each in model.parameters() if each.requires_grad]
    optimizer = torch.optim.AdamW(parameters, LEARNING_RATE, betas=(0.8, 0.95), weight_decay=0)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, NUM_STEPS)
    as_tree = objection_to_trees(model.eval()) is None
    batches = (torch.split(each, BATCH_SIZE) for each in (tokens_BT, mask_BT))
    for tokens, mask in zip(*batches, strict=True):
        with torch.autocast("cpu", torch.bfloat16, enabled=in_bf16):
            logprobs = generated_logprobs(model, tokens, mask.float(), 1.0, shares_prefixes=as_tree)
        torch.autograd.backward(-logprobs.sum() / mask.sum())
        torch.nn.utils.clip_grad_norm_(parameters, 1.0)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()


if __name__ == "__main__":
    serve(WARM_UP, lambda request, _: _write_here(request))
