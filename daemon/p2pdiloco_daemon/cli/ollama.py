"""`p2pdiloco ollama NAME PATH`: gives Ollama a GGUF export that is already written."""

import asyncio
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from p2pdiloco.errors import UserError
from p2pdiloco.export.ollama_rules import require_valid_name
from p2pdiloco_daemon.options.flags import Operand, Options
from p2pdiloco_daemon.workflows.export import ollama
from p2pdiloco_daemon.workflows.export.ollama_delivery import deliver_to_ollama


@dataclass(frozen=True, kw_only=True)
class OllamaOptions(Options):
    name: Annotated[str, Operand("the model's name in Ollama")]
    path: Annotated[Path, Operand("the export's folder, or a Modelfile in it")]


def run(options: OllamaOptions) -> int:
    """Gives Ollama a model that `export --gguf` or `train --gguf` has written.

    Unlike `ollama create`, it keeps an earlier model of that name, under another tag.

    Example: p2pdiloco ollama tuned my-gguf
    """
    require_valid_name(options.name)
    path = options.path
    modelfile = path / ollama.MODELFILE if path.is_dir() else path
    if not modelfile.is_file():
        raise UserError(f"{modelfile} does not exist; `p2pdiloco export DIR --gguf` writes one")
    asyncio.run(ollama.require_ollama())
    print(asyncio.run(deliver_to_ollama(options.name, modelfile)))
    return 0
