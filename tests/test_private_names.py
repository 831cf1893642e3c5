"""Every private name of another library that we use exists in the installed version.

This is the first test to read after a cap is raised. Names that we replace are also checked while
the program runs, by `p2pdiloco.patching`.
"""

import ast
import asyncio
import inspect
import pkgutil
import re
import warnings
from collections.abc import Callable, Iterator
from operator import attrgetter
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest
import torch
from transformers import LlamaConfig, MixtralConfig

from p2pdiloco.errors import LibraryError
from p2pdiloco.patching import patch, patched

ROOT = Path(__file__).parents[1]

IMPORTABLE = {
    "aiohttp": ["BaseConnector._create_connection"],
    "datasets": ["IterableDataset._resolve_features"],
    "hivemind.dht.protocol": ["DHTProtocol.rpc_ping"],
    "hivemind.p2p.p2p_daemon_bindings.control": ["ControlClient._handler"],
    "huggingface_hub": ["HfFileSystemFile._fetch_range"],
    "iroh.iroh_ffi": ["_UniffiRustBufferBuilder.write", "_UniffiRustBufferBuilder._reserve"],
    "kernels": ["get_kernel"],
    "openpyxl.worksheet._reader": ["FORMULA_TAG", "WorkSheetParser.parse_cell"],
    "openpyxl.worksheet._read_only": ["ReadOnlyWorksheet._get_source"],
    "os": ["_exit"],
    "_posixshmem": ["shm_open", "shm_unlink"],
    "peft.tuners.lora.model": ["is_bnb_available", "is_bnb_4bit_available"],
    "sys": ["_current_frames"],
    "argparse": ["_ActionsContainer", "_ArgumentGroup", "_SubParsersAction"],
    "torch": [
        *("_foreach_add_", "_foreach_copy_", "_foreach_lerp", "_foreach_lerp_"),
        *("_foreach_mul_", "_foreach_sub_", "_foreach_zero_"),
        *("ops.aten._unsafe_view.default._schema", "ops.aten._unsafe_view.default._opname"),
        "ops.aten._scaled_dot_product_flash_attention_for_cpu",
        "ops.aten._scaled_dot_product_flash_attention_for_cpu_backward",
        "Tensor._version",
        "_C._accelerator_setAllocatorSettings",
    ],
    "torch._dynamo": ["config.suppress_errors", "exc.TorchDynamoException"],
    "torch._dynamo.callback": ["on_compile_start", "on_compile_end"],
    "torch._functorch.config": ["force_non_lazy_backward_lowering"],
    "torch.nn.modules.batchnorm": ["_BatchNorm"],
    "torch.utils._python_dispatch": ["TorchDispatchMode"],
    "transformers": [
        "AutoModelForCausalLM._model_mapping",
        "AutoModelForImageClassification._model_mapping",
        "AutoModelForMultimodalLM._model_mapping",
        "PretrainedConfig._attn_implementation",
        "PretrainedConfig._decode_special_floats",
        "PreTrainedModel._get_dtype_plan",
        "PreTrainedModel._set_gradient_checkpointing",
    ],
    "transformers.core_model_loading": [
        *("Concatenate.convert", "_materialize_copy"),
        "get_device",
        "is_env_variable_true",
        "set_param_for_module",
        "tqdm",
    ],
    "transformers.dynamic_module_utils": ["get_cached_module_file"],
    "transformers.integrations.bitsandbytes": ["Bnb4bitQuantize.convert"],
    "transformers.integrations.hub_kernels": ["get_kernel_hub"],
    "transformers.integrations.moe": ["_grouped_mm"],
    "transformers.integrations.sdpa_attention": ["use_gqa_in_sdpa"],
    "transformers.modeling_utils": ["safe_open", "caching_allocator_warmup"],
    "transformers.models.mixtral.modeling_mixtral": ["MixtralExperts._apply_gate"],
}
"""For each module, the attributes that we reach through it."""

OF_OBJECTS: dict[str, tuple[Callable[[], object], list[str]]] = {
    "module": (
        torch.nn.Module,
        ["_modules", "_parameters", "_buffers", "_non_persistent_buffers_set"],
    ),
    "optimizer": (lambda: torch.optim.SGD([torch.zeros(1)]), ["_optimizer_step_post_hooks"]),
    "config": (LlamaConfig, ["_attn_implementation"]),
    "config with experts": (MixtralConfig, ["_experts_implementation"]),
    "stream reader": (
        lambda: asyncio.StreamReader(loop=SimpleNamespace(get_debug=bool)),
        ["_buffer"],
    ),
}
"""For each kind of object, a function that makes one, and the attributes that we read."""

IN_SOURCE = {
    "bitsandbytes.nn.modules": ["compute_type_is_set", "support_avx512bf16_for_cpu"],
    "enum": ["_member_map_"],
    "hivemind.dht.protocol": ["self.node_info"],
    "hivemind.p2p.p2p_daemon": ["self._client"],
    "hivemind.p2p.p2p_daemon_bindings.control": [
        *("self._pending_calls", "self._read_task", "self._write_task"),
        "daemon_connector.open_connection",
    ],
    "openpyxl.worksheet._read_only": ["self._shared_strings", "self.parent._archive"],
    "peft.tuners.lora.layer": ["cast_input_dtype_enabled", '"ds_shape"'],
    "torch._dynamo.eval_frame": ["self._orig_mod"],
    "torch.distributed.algorithms._checkpoint.checkpoint_wrapper": ["_checkpoint_wrapped_module"],
    "torch.distributed.fsdp._common_utils": ["_fsdp_wrapped_module"],
    "transformers.core_model_loading": ['"_weight_conversions"', '"HF_DEACTIVATE_ASYNC_LOAD"'],
    "transformers.generation.configuration_utils": ["_from_model_config"],
    "transformers.initialization": ['"_is_hf_initialized"'],
    "transformers.integrations.moe": ["self._apply_post_expert_norm"],
    "transformers.utils.hub": [
        "_raise_exceptions_for_connection_errors",
        "_raise_exceptions_for_missing_entries",
    ],
}
"""For each module, what its code must mention: keyword arguments, marks that we set for it to read,
and attributes of objects that need a running program."""

DOCUMENTED = {"_asdict", "_replace", "_value_", "_typeshed"}
"""Named tuples, enums and type checkers begin these public names with an underscore."""


def resolved(name: str) -> object:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # importing hivemind runs deprecated parts of torch
        return pkgutil.resolve_name(name)


def our_nodes() -> Iterator[ast.AST]:
    for root in ("p2pdiloco", "daemon", "bootstrap"):
        for path in (ROOT / root).rglob("*.py"):
            yield from ast.walk(ast.parse(path.read_text()))


def foreign_private_names() -> set[str]:
    """Returns the private attributes, imports and keywords that we use but do not define."""
    used: set[str] = set()
    defined: set[str] = set()
    for node in our_nodes():
        match node:
            case ast.Attribute(value=ast.Name("self"), attr=name, ctx=ast.Store()):
                defined.add(name)
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                defined.add(name)
            case ast.ClassDef(name=name) | ast.Name(id=name, ctx=ast.Store()):
                defined.add(name)
            case ast.Attribute(attr=name) | ast.keyword(arg=str(name)):
                used.add(name)
            case ast.ImportFrom(module=str(module)) if not module.startswith("p2pdiloco"):
                used.update(module.split("."), (each.name for each in node.names))
    return {name for name in used - defined if name.startswith("_") and not name.endswith("__")}


@pytest.mark.parametrize("module", IMPORTABLE)
def test_a_module_has_the_names_that_we_use(module: str) -> None:
    if module.startswith("iroh"):
        pytest.importorskip("iroh", reason="it has no wheel for this machine")
    for name in IMPORTABLE[module]:
        assert attrgetter(name)(resolved(module)) is not None


@pytest.mark.parametrize("kind", OF_OBJECTS)
def test_an_object_has_the_attributes_that_we_read(kind: str) -> None:
    make, names = OF_OBJECTS[kind]
    made = make()
    assert [name for name in names if not hasattr(made, name)] == []


@pytest.mark.parametrize("module", IN_SOURCE)
def test_a_library_still_reads_what_we_set_for_it(module: str) -> None:
    source = inspect.getsource(resolved(module))
    assert [text for text in IN_SOURCE[module] if text not in source] == []


@pytest.mark.essential
def test_these_tables_list_every_private_name_that_we_use() -> None:
    of_objects = [names for _, names in OF_OBJECTS.values()]
    listed = set(re.findall(r"\w+", str([IMPORTABLE, of_objects, IN_SOURCE])))
    assert foreign_private_names() - DOCUMENTED - listed == set()


def test_replacing_a_name_that_is_gone_fails_and_says_which() -> None:
    library = ModuleType("library")
    with pytest.raises(LibraryError, match=r"library\.renamed.*tested versions"):
        patch(library, "renamed", 1)
    with pytest.raises(LibraryError, match=r"library\.renamed"), patched(library, "renamed", 1):
        pytest.fail("the block has run without the replacement")
    assert not hasattr(library, "renamed")


def test_a_name_that_is_replaced_for_a_block_is_restored_after_an_error() -> None:
    library = SimpleNamespace(name="theirs")
    with pytest.raises(KeyError, match="ours"), patched(library, "name", "ours"):
        raise KeyError(library.name)
    assert library.name == "theirs"
