"""Drops the towers of a multimodal model: the parts that text does not use.

Examples are the encoders of images and sound, and their projectors. A run trains the text layers,
so it takes the towers out of the model: they are neither trained nor sent, and only a run with
pictures holds one (`picture_tower.py`). The other tensors keep their names.
"""

from collections.abc import Collection, Iterator
from contextlib import ExitStack

import torch
from transformers import PretrainedConfig, PreTrainedModel

from p2pdiloco.errors import UserError, one_line


def is_multimodal(config: PretrainedConfig) -> bool:
    return config.get_text_config() is not config


def drop_towers(
    model: PreTrainedModel, trained: Collection[str] = ()
) -> dict[str, torch.nn.Module]:
    """Replaces each tower with None, and returns the removed towers by name.

    A tower that holds a `trained` tensor stays, because every node must build the layout that is
    signed, whatever its own transformers finds unused.
    """
    if not is_multimodal(model.config):
        return {}
    towers = {}
    for name in list(_unused(model, "", _used_by_text(model))):
        if not any(tensor.startswith(f"{name}.") for tensor in trained):
            towers[name] = model.get_submodule(name)
            set_tower(model, name, None)
    return towers


def set_tower(model: torch.nn.Module, name: str, tower: torch.nn.Module | None) -> None:
    """Puts a tower, or None, into the model under this name."""
    parent, _, child = name.rpartition(".")
    setattr(model.get_submodule(parent), child, tower)


def dropped_towers(model: torch.nn.Module) -> list[str]:
    """Returns the names of the towers that `drop_towers` has removed."""
    return [
        f"{prefix}.{name}".lstrip(".")
        for prefix, module in model.named_modules()
        for name, child in module._modules.items()
        if child is None
    ]


@torch.no_grad()
def _used_by_text(model: PreTrainedModel) -> set[torch.nn.Module]:
    """Returns the modules that a pass on text uses.

    If one member of a module list is used, all count, since another token may take other experts.
    """
    used: set[torch.nn.Module] = set()
    with ExitStack() as undo:
        undo.callback(model.train, model.training)
        model.eval()
        for module in model.modules():
            undo.enter_context(module.register_forward_pre_hook(lambda each, _: used.add(each)))
        tokens = torch.ones(1, 2, dtype=torch.long, device=model.device)
        try:
            model(input_ids=tokens, use_cache=False)
        except (AttributeError, NotImplementedError, TypeError, ValueError) as error:
            raise UserError(
                f"this {model.config.model_type} model does not run on text alone "
                f"({one_line(error)}); choose one that does, such as Gemma 3, Mistral 3 or Qwen3-VL"
            ) from error
    module_lists = [each for each in model.modules() if isinstance(each, torch.nn.ModuleList)]
    used_lists = [each for each in module_lists if not used.isdisjoint(each)]
    return used.union(*(each.modules() for each in used_lists))


def _unused(module: torch.nn.Module, prefix: str, used: set[torch.nn.Module]) -> Iterator[str]:
    """Yields the names of the outermost modules that have weights and are entirely unused."""
    for name, child in module.named_children():
        if not used.isdisjoint(child.modules()):
            yield from _unused(child, f"{prefix}{name}.", used)
        elif any(True for _ in child.parameters()):
            yield prefix + name
