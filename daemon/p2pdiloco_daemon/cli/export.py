"""`p2pdiloco export DIR`: the run's model as an ordinary Hugging Face checkpoint."""

import argparse
import shlex
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.cli.directories import last_node
from p2pdiloco_daemon.libraries import quiet_libraries
from p2pdiloco_daemon.storage.files import require_free_directory
from p2pdiloco_daemon.storage.node_directory import JOIN_FILE


def add_parser(commands: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    parser = commands.add_parser(
        "export",
        help="write the run's model as a Hugging Face checkpoint",
        description="Writes the newest merged model that a node of this machine holds to DIR: "
        "weights (safetensors), config and tokenizer, as AutoModelForCausalLM.from_pretrained(DIR) "
        "loads them. The node may be running.",
    )
    parser.add_argument("directory", type=Path, metavar="DIR", help="must not exist, or be empty")
    parser.add_argument(
        "--from",
        dest="node",
        type=Path,
        metavar="NODE_DIR",
        help="directory of the node (default: of the run joined last)",
    )
    parser.add_argument(
        "--adapter",
        action="store_true",
        help="write the LoRA adapter alone, for peft (default: merged into the base)",
    )
    parser.add_argument(
        "--dtype",
        choices=("float32", "bf16"),
        default="float32",
        help="of a whole model; bf16 takes half the room and rounds (default: %(default)s)",
    )
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    node: Path = arguments.node or last_node()
    if not node.is_dir():
        raise UserError(f"there is no node in {node}; name its directory with --from")
    require_free_directory(arguments.directory)
    if not (node / JOIN_FILE).exists():
        raise UserError(f"{node} has not joined a run yet; --from takes the --dir of a `join`")
    # imported late: torch takes seconds, and a wrong argument should be told at once
    from p2pdiloco_daemon.export import export_checkpoint

    quiet_libraries()
    num_merges = export_checkpoint(
        node, arguments.directory, arguments.dtype, adapter_only=arguments.adapter
    )
    merges = f"after {num_merges} merges" if num_merges else "but nothing has been merged yet"
    print(f"{arguments.directory}: written from {node}, {merges}")
    print(f"try it: p2pdiloco sample {shlex.quote(str(arguments.directory))}")
    return 0
