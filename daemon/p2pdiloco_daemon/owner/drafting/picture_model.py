"""Finds out whether this installation can train a vision-language model on pictures."""

import asyncio
import os
import sys
from contextlib import suppress
from types import NoneType

from pydantic import BaseModel

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.system.processes.call import (
    ChildFailed,
    ChildFunction,
    Timeouts,
    call_in_child,
    serve,
)
from p2pdiloco_daemon.system.signals import interruptible
from p2pdiloco_daemon.training.column_choice.columns import SURVEY_S


class _Request(BaseModel):
    model: str


class _Tried(BaseModel):
    refusal: str | None = None


_TRY = ChildFunction("p2pdiloco_daemon.owner.drafting.picture_model", _Request, NoneType, _Tried)


def why_untrainable(model: str) -> str | None:
    """Returns why the model's processor or tower would be refused, or None. It reads no weights.

    A child process keeps transformers out of this one, unless that is imported already.
    """
    request = _Request(model=os.path.expanduser(model))
    with suppress(UserError, ChildFailed):  # The preflight check reports any other problem.
        if "transformers" in sys.modules:
            return _try(request).refusal
        with interruptible():
            return asyncio.run(call_in_child(_TRY, request, Timeouts(total_s=SURVEY_S))).refusal
    return None


def _try(request: _Request) -> _Tried:
    from p2pdiloco.data.image_chat.processor import PictureProcessor
    from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer
    from p2pdiloco.models.checkpoint import load_config, loading
    from p2pdiloco.models.images.picture_tower import require_supported_tower
    from p2pdiloco.models.skeleton import meta_model

    tokenizer = load_tokenizer(request.model)
    with loading(request.model):
        model = meta_model(load_config(request.model))
    try:
        require_supported_tower(model)
        PictureProcessor(tokenizer)
    except UserError as error:
        return _Tried(refusal=str(error))
    return _Tried()


if __name__ == "__main__":
    quiet_libraries()
    serve(_TRY, lambda request, _: _try(request))
