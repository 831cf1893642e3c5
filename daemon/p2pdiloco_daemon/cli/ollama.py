"""`p2pdiloco ollama NAME PATH`: gives Ollama a GGUF export that is already written."""

import argparse
import asyncio
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco.export.ollama_rules import require_valid_name
from p2pdiloco_daemon.workflows.export import ollama
from p2pdiloco_daemon.workflows.export.ollama_delivery import deliver_to_ollama


def add_parser(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "ollama",
        description="Gives Ollama a model that `export --gguf` or `train --gguf` has written. "
        "Unlike `ollama create`, it keeps an earlier model of that name, under another tag.",
    )
    parser.add_argument("name", metavar="NAME", help="the model's name in Ollama")
    parser.add_argument(
        "path", type=Path, metavar="PATH", help="the export's folder, or a Modelfile in it"
    )
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    require_valid_name(arguments.name)
    path: Path = arguments.path
    modelfile = path / ollama.MODELFILE if path.is_dir() else path
    if not modelfile.is_file():
        raise UserError(f"{modelfile} does not exist; `p2pdiloco export DIR --gguf` writes one")
    asyncio.run(ollama.require_ollama())
    print(asyncio.run(deliver_to_ollama(arguments.name, modelfile)))
    return 0
