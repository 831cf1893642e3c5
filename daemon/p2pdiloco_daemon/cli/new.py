"""`p2pdiloco new FILE`: a commented run spec, and the owner's key beside it."""

import argparse
import re
import shlex
import textwrap
from pathlib import Path
from typing import get_args

import tomlkit
from pydantic import BaseModel

from p2pdiloco.errors import UserError
from p2pdiloco.recipes import FINE_TUNING_EPOCHS, with_defaults
from p2pdiloco.registry import CODECS, DATA_TASKS, ENVIRONMENTS, MERGE_RULES, TASKS
from p2pdiloco.spec import (
    IMAGE_KEYS,
    TEXT_KEYS,
    VISION_PRESETS,
    AdapterSpec,
    EndSpec,
    ModelSpec,
    Preset,
    RlSpec,
    RunSpec,
)
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.cli.drafts import (
    data_of,
    pretrained_draft,
    rl_draft,
    suggests_vision,
    vision_draft,
)
from p2pdiloco_daemon.cli.numbers import positive_number_of, token_count

_DECIDING_KEYS = {"adaptive", "autoscale"}
"""They are written out, so that setting an automatic key changes no other."""
_GENERATED_KEYS = ("genesis", "protocol_version")
_SCRIPT_KEYS = ("module", "max_step_tokens")
"""`p2pdiloco.new_run` sets them."""
_OPTIONAL_TABLES: dict[str, BaseModel] = {"adapter": AdapterSpec(), "rl": RlSpec()}
"""The defaults of optional tables, which a draft without them shows as comments."""
_REGISTERED = {
    "task": DATA_TASKS,
    "merge": MERGE_RULES,
    "wire": CODECS,
    "mix_wire": CODECS,
    "environment": ENVIRONMENTS,
}
_SECTION_COMMENTS = {
    "model": "Exactly one of preset, config, checkpoint.",
    "adapter": "LoRA: the checkpoint is frozen, and only the adapter is trained and sent.",
    "data": "Every node draws its own order from the data; a part is held out.",
    "inner": "The optimizer that every learner runs between merges.",
    "outer": "Nesterov SGD, as every node applies it to each merged fragment.",
    "sync": "When and how the learners are merged.",
    "rl": "Reinforcement learning in place of text; needs sync.num_fragments = 1.",
    "limits": "Bounds that all nodes share.",
    "security": "What the run defends itself against.",
    "end": "When the run ends: after so many tokens or epochs, or else by `p2pdiloco finish`.",
}
_DEFAULT_END = (
    f"the run ends after {FINE_TUNING_EPOCHS} epochs, and its learning rate decays towards that "
    "end; --epochs or --end-tokens chooses another"
)
_NO_END = (
    "the run has no end, so its learning rate does not decay and the model will be worse; epochs "
    "cannot be counted with --own-data, so set end.tokens (--end-tokens)"
)


def add_parser(commands: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    parser = commands.add_parser(
        "new",
        help="write a run's description and its owner's key",
        description="Writes a commented run spec to FILE (TOML) and the key that will sign it "
        "beside it. Edit the spec, then start the run with `p2pdiloco bootstrap FILE`. "
        "Whoever holds the key owns the run: keep it, and give it to nobody.",
    )
    parser.add_argument("file", type=Path, metavar="FILE", help="for example run.toml")
    model = parser.add_mutually_exclusive_group()
    model.add_argument(
        "--model",
        help="pretrained model to fine-tune: a name on the Hugging Face hub or a folder "
        "(default: a new model)",
    )
    model.add_argument(
        "--preset",
        choices=get_args(Preset),
        help="which new model to train (default: tiny, or for images tiny-vit)",
    )
    # These abbreviated --preset before there was --prompts.
    model.add_argument(
        "--p", "--pr", dest="preset", choices=get_args(Preset), help=argparse.SUPPRESS
    )
    parser.add_argument(
        "--data",
        nargs="+",
        action="extend",
        default=[],
        metavar="PATH",
        help="files, folders or glob patterns, or one dataset on the hub; it is sent to the "
        "members. Images are in one folder per class (default: the King James Bible)",
    )
    parser.add_argument(
        "--own-data",
        action="store_true",
        help="each member brings data that never leaves its machine; --data is then only a sample",
    )
    parser.add_argument(
        "--adapter",
        type=str.lower,
        choices=("lora", "none"),
        default="none",
        help="lora: train and send only a small adapter (default: the whole model)",
    )
    parser.add_argument(
        "--task",
        choices=(*DATA_TASKS, "rl"),
        help="what to learn; rl learns from the rewards in --code (default: as the data suggests)",
    )
    _add_rl_options(parser)
    _add_end_options(parser)
    parser.set_defaults(run=run)


def _add_rl_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--code",
        metavar="FILE",
        help="for rl: a Python file with reward functions as TRL takes them, tools, or a class "
        "with reset and step; members are asked to run it",
    )
    parser.add_argument(
        "--prompts",
        metavar="FILE",
        help="for rl: rows with a prompt and any other columns; it is sent to the members",
    )


def _add_end_options(parser: argparse.ArgumentParser) -> None:
    end = parser.add_mutually_exclusive_group()
    end.add_argument(
        "--end-tokens",
        type=token_count,
        metavar="N",
        help="end the run after this many merged tokens or images, such as 50M (default: see "
        "--epochs; else it goes on until `p2pdiloco finish`)",
    )
    end.add_argument(
        "--epochs",
        type=positive_number_of("epochs"),
        metavar="N",
        help="end it after N times the tokens of the training data, such as 2 or 0.5 (default "
        f"with --model: {FINE_TUNING_EPOCHS}, except for rl and --own-data)",
    )


def run(arguments: argparse.Namespace) -> int:
    path: Path = arguments.file
    if arguments.epochs and arguments.own_data:
        raise UserError(
            "--epochs cannot be counted with --own-data, because the size of the members' data is "
            "unknown; use --end-tokens"
        )
    is_rl = arguments.task == "rl" or arguments.code or arguments.prompts
    draft = _rl_draft(arguments) if is_rl else _draft(arguments)
    end = EndSpec(tokens=arguments.end_tokens, epochs=arguments.epochs)
    lacks_end = arguments.model and not is_rl and end == EndSpec()
    if lacks_end and not arguments.own_data:
        end = EndSpec(epochs=FINE_TUNING_EPOCHS)
    write_draft(path, draft.model_copy(update={"end": end}))
    if lacks_end:
        print(_DEFAULT_END if end.epochs else _NO_END)
    if draft.data.dataset:
        print(f"{draft.data.dataset} is no file here, so it is taken for a dataset on the hub")
    if draft.task and not arguments.task:
        print("the task is taken to be vision, which classifies images; --task chooses another")
    print(f"{path}: the run's description; read and edit it")
    print(f"{owner_key_path(path)}: the owner's key; keep it safe and to yourself")
    quoted = shlex.quote(str(path))
    print(f"next: p2pdiloco bootstrap {quoted}")
    print(f"or first see what it would train on, and what that takes: p2pdiloco check {quoted}")
    return 0


def _draft(arguments: argparse.Namespace) -> RunSpec:
    name, base = _name_from(arguments.file), arguments.file.parent
    model, preset, task = arguments.model, arguments.preset, arguments.task
    data = data_of(arguments.data, base, is_own=arguments.own_data)
    adapter = AdapterSpec() if arguments.adapter == "lora" else None
    if adapter and model is None:
        raise UserError("--adapter needs --model, the pretrained model to adapt")
    if task is None and suggests_vision(arguments.data, model, preset):
        task = "vision"
    if task and TASKS[task].data_format == "images":
        draft = vision_draft(name, model, preset, data, adapter, base)
    elif preset in VISION_PRESETS:
        raise UserError(f"--preset {preset} classifies images; use it with --task vision")
    elif model is not None:
        draft = pretrained_draft(name, model, data, adapter, base)
    else:
        draft = RunSpec(name=name, data=data, model=ModelSpec(preset=preset or "tiny"))
    return draft.model_copy(update={"task": task})


def _rl_draft(arguments: argparse.Namespace) -> RunSpec:
    if arguments.task not in (None, "rl"):
        raise UserError(f"--code and --prompts are for --task rl, not for {arguments.task}")
    if not (arguments.model and arguments.code):
        raise UserError(
            "--task rl needs --model, a pretrained model, and --code, a Python file with the "
            "rewards; for a built-in environment, leave out --task and uncomment [rl] in the spec"
        )
    if arguments.data or arguments.own_data:
        raise UserError("an rl run learns from its own rollouts; name its tasks with --prompts")
    if arguments.epochs:
        raise UserError("--epochs cannot be counted in an rl run; use --end-tokens")
    name, base = _name_from(arguments.file), arguments.file.parent
    adapter = AdapterSpec() if arguments.adapter == "lora" else None
    return rl_draft(name, arguments.model, adapter, arguments.code, arguments.prompts, base)


def owner_key_path(spec_path: Path) -> Path:
    """run.toml -> run.key"""
    return spec_path.with_suffix(".key")


def write_draft(path: Path, draft: RunSpec) -> None:
    """Writes spec and key; refuses to overwrite either."""
    if not path.name:
        raise UserError(f"{path} is a directory; name a file, for example {path / 'run.toml'}")
    if path.suffix == ".key":
        raise UserError(f"{path}: .key is the ending of the owner's key; name the spec run.toml")
    try:
        for existing in (path, owner_key_path(path)):
            if existing.exists():
                raise UserError(
                    f"{existing} exists already and is not overwritten; name another file"
                )
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(draft_text(draft), encoding="utf-8")
    except OSError as error:
        raise UserError(
            f"{path}: cannot be written: {error.strerror}; name another file"
        ) from error
    Identity.load_or_create(owner_key_path(path))


def draft_text(draft: RunSpec) -> str:
    """Renders the draft as TOML, with each key's description. Unset keys are commented out."""
    given, draft = draft, with_defaults(draft)
    parts = [
        "# A p2pdiloco run, described once and signed by its owner.",
        "# A value marked automatic follows from the other keys. Remove its first # to set it.",
        "# Do not edit this file once `p2pdiloco bootstrap` has started the run.",
        "# `p2pdiloco amend` can then change the learning rates and the end.\n",
        _table_text(draft, without=(*_GENERATED_KEYS, *_SECTION_COMMENTS)),
    ]
    unused: tuple[str, ...] = TEXT_KEYS if draft.data_format == "images" else IMAGE_KEYS
    unused += () if draft.model.module else _SCRIPT_KEYS
    unused += ("environment", "source", "paths", "dataset") if draft.rl and draft.rl.code else ()
    for name, comment in _SECTION_COMMENTS.items():
        section = getattr(draft, name)
        text = f"[{name}]\n# {comment}\n{_table_text(section or _OPTIONAL_TABLES[name], unused)}"
        chosen = section.model_fields_set - getattr(given, name).model_fields_set if section else ()
        for key in set(chosen) - _DECIDING_KEYS:
            text = re.sub(f"(?m)^{key} = .*", r"# \g<0>  # automatic", text)
        parts.append(text if section else textwrap.indent(text, "# "))
    return "\n".join(parts)


def _table_text(section: BaseModel, without: tuple[str, ...] = ()) -> str:
    document = tomlkit.document()
    for name, field in type(section).model_fields.items():
        if name in without:
            continue
        for line in textwrap.wrap(" ".join((field.description or "").split()), 96):
            document.add(tomlkit.comment(line))
        if name in _REGISTERED:
            document.add(tomlkit.comment(f"One of: {', '.join(_REGISTERED[name])}."))
        match name, getattr(section, name):
            case _, None | ():
                document.add(tomlkit.comment(f"{name} ="))
            case "tokenizer", "bytes":  # left out, so that a checkpoint brings its own
                document.add(tomlkit.comment('tokenizer = "bytes"'))
            case _, dict() as values:
                document[name] = inline = tomlkit.inline_table()
                inline.update(values)
            case _, value:
                document[name] = value
    return document.as_string()


def _name_from(path: Path) -> str:
    """A run name from the file's: lower case, dashes for everything else."""
    name = re.sub(r"[^a-z0-9]+", "-", path.stem.lower()).strip("-")
    return name[:63] or "run"
