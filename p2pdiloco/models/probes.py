"""Short passes that check that a model trains, and measure its memory.

A *probe* runs the model on a few fixed tokens or images. The checks refuse a model that is not
causal, whose logits are not finite, or that a node would rebuild differently. The measurements give
the spec's `Footprint`: the sizes of the frozen weights, and the activations for each token.
"""

import difflib
import inspect
import math
import re
import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef
from transformers import PreTrainedModel

from p2pdiloco.errors import NotFiniteError, UserError
from p2pdiloco.models.adapters import linear_layers
from p2pdiloco.models.experts import stack_names
from p2pdiloco.models.hardware.accelerators import traits_of
from p2pdiloco.models.memory.fit import LOGIT_COPIES, Precision, product_type
from p2pdiloco.models.presets import num_parameters
from p2pdiloco.spec import Footprint

PROBE_TOKENS = 8
"""The length of a probe, which is the shortest sequence that a spec allows."""

PROBE_IMAGES = 2
"""The number of images in a probe. Batch normalization needs more than one."""


@torch.no_grad()
def probe_logits(model: PreTrainedModel) -> Tensor:
    """Returns the logits for fixed tokens, as float32 [PROBE_TOKENS, V].

    Raises UserError unless the logits are finite and the model is causal.
    """
    tokens = _probe(model)
    half = PROBE_TOKENS // 2
    changed = torch.cat([tokens[:, :half], tokens[:, :half]], dim=1)
    model.eval()
    logits: Tensor = model(input_ids=tokens, use_cache=False).logits[0].float()
    others = model(input_ids=changed, use_cache=False).logits[0].float()
    model.train()
    _require_finite(logits)
    if not _close(logits[:half], others[:half], model):
        raise UserError(
            f"this {model.config.model_type} model is not causal: it sees the tokens that it "
            "should predict; choose a decoder such as Llama, Qwen or GPT-2"
        )
    return logits


@torch.no_grad()
def probe_image_logits(model: PreTrainedModel, size: tuple[int, int]) -> Tensor:
    """Returns the logits for fixed images, as float32 [PROBE_IMAGES, classes].

    Raises UserError unless they are finite.
    """
    model.eval()
    logits: Tensor = model(pixel_values=_probe_images(model, size)).logits.float()
    model.train()
    _require_finite(logits)
    return logits


@torch.no_grad()
def overflows_fp16(model: PreTrainedModel, precision: Precision) -> bool:
    """Returns whether a language model computes in fp16 in this precision, and overflows there.

    Some models that were trained in bf16, such as Gemma 3, overflow for any input.
    """
    if product_type(precision, traits_of(model.device)) != "fp16":
        return False
    was_training = model.training
    model.eval()
    with torch.autocast(model.device.type, torch.float16):
        logits = model(input_ids=_probe(model), use_cache=False).logits
    model.train(was_training)
    return not logits.isfinite().all()


def require_same_logits(rebuilt: PreTrainedModel, logits: Tensor, expected: Tensor) -> float:
    """Returns the largest difference between the logits and the `expected` ones of the original.

    Raises UserError if the difference is more than rounding explains.
    """
    difference = float((logits - expected).abs().max())
    if not _close(logits, expected, rebuilt):
        raise UserError(
            f"a node would not rebuild this model faithfully: its logits differ by {difference:.3g}"
            " from the original's; choose another architecture"
        )
    return difference


def require_known_keys(model: PreTrainedModel, keys: Collection[str]) -> None:
    """Raises UserError for a key of `model.config` that nothing reads, which transformers would
    accept."""
    modules = {kind.__module__ for kind in (type(model), *type(model.config).__mro__[:-1])}
    source = "".join(inspect.getsource(sys.modules[name]) for name in modules)
    defaults = type(model.config)()
    for key in keys:
        is_read = re.search(rf"""(config\.|["']){re.escape(key)}\b""", source)
        if not (hasattr(defaults, key) or is_read):
            similar = difflib.get_close_matches(key, list(defaults.to_dict()), n=1)
            advice = f"did you mean {similar[0]}?" if similar else "remove it"
            raise UserError(
                f"model.config.{key}: unknown key for {model.config.model_type}; {advice}"
            )


def num_embeddings(model: PreTrainedModel) -> int:
    """Returns the number of rows in the model's embedding, even if an adapter wraps it."""
    return len(model.get_input_embeddings().weight)


def is_recurrent(model: torch.nn.Module) -> bool:
    """Returns whether the model convolves its tokens, as state-space and linear attention layers
    do."""
    return any(isinstance(each, torch.nn.Conv1d) for each in model.modules())


def measure_footprint(
    model: PreTrainedModel, example_tokens_max: int, *, keeps_logits: bool = True
) -> Footprint:
    """Measures a language model's footprint, by counting what autograd keeps for the backward pass.

    `fit.learner_bytes` corrects it for the precision, the device's attention and the chunked loss.
    """

    def count(num_rows: int) -> tuple[int, int]:
        with _counting_activations(model) as kept:
            logits = model(input_ids=_probe(model).repeat(num_rows, 1), use_cache=False).logits
        return sum(kept.values()), logits.shape[-1]

    num_values, vocabulary_size = count(1)
    # Adapted experts keep a copy of their adapters or weights, once for all tokens of a pass. That
    # is the part which does not double with a second row, and it is spread over a whole example.
    copies = 0
    if stack_names(model):
        num_values_of_two_rows, _ = count(2)
        copies = max(0, 2 * num_values - num_values_of_two_rows)
    # `layers`, `head` and `checkpointed` are numbers of values for each token.
    layers = (num_values - copies) // PROBE_TOKENS + copies // example_tokens_max
    head = LOGIT_COPIES * vocabulary_size if keeps_logits else 0
    depth = getattr(model.config.get_text_config(), "num_hidden_layers", 1)
    checkpointed = layers
    if model.supports_gradient_checkpointing:
        width = model.get_input_embeddings().weight.shape[1]
        # Checkpointing keeps each layer's input, and needs two layers' worth while it recomputes.
        checkpointed = min(layers, depth * width + 2 * layers // depth)
    return _footprint(model, layers + head, checkpointed + head, example_tokens_max)


def weights_footprint(model: PreTrainedModel, example_tokens_max: int) -> Footprint:
    """Returns a footprint of the weights alone. The caller must add the measured `passes`."""
    return _footprint(model, 1, 1, example_tokens_max)


def measure_image_footprint(model: PreTrainedModel, size: tuple[int, int]) -> Footprint:
    """Measures a classifier's footprint. An image counts as a token, and checkpointing saves
    nothing."""
    model.eval()  # The probe must not change the statistics of batch normalization.
    with _counting_activations(model) as kept:
        model(pixel_values=_probe_images(model, size))
    model.train()
    num_values = sum(kept.values()) // PROBE_IMAGES
    return _footprint(model, num_values, num_values, 1)


@contextmanager
def _counting_activations(model: PreTrainedModel) -> Iterator[dict[StorageWeakRef, int]]:
    """Yields a dictionary of the number of values in each storage that autograd keeps, except
    weights."""
    weights = set(map(_storage_of, model.parameters()))
    kept: dict[StorageWeakRef, int] = {}

    def count(tensor: Tensor) -> None:
        key = _storage_of(tensor)
        if key not in weights:
            kept[key] = tensor.untyped_storage().nbytes() // tensor.element_size()

    with torch.autograd.graph.saved_tensors_hooks(count, lambda _: torch.empty(0)):
        yield kept


def _storage_of(tensor: Tensor) -> StorageWeakRef:
    """Returns a key for a tensor's storage. Unlike an address, it stays unique after the data is
    freed."""
    return StorageWeakRef(tensor.untyped_storage())  # type: ignore[no-untyped-call]


def _footprint(
    model: PreTrainedModel, num_values: int, num_checkpointed: int, example_tokens_max: int
) -> Footprint:
    linear = (layer.get_parameter("weight") for layer in linear_layers(model).values())
    return Footprint(
        num_frozen_parameters=model.num_parameters() - num_parameters(model),
        num_quantizable_parameters=sum(_num_values(w) for w in linear if not w.requires_grad),
        activation_bytes_per_token=4 * num_values,
        checkpointed_bytes_per_token=4 * num_checkpointed,
        example_tokens_max=example_tokens_max,
    )


def _num_values(weight: Tensor) -> int:
    """Counts a weight's values. A 4-bit one has the shape of its bytes."""
    return math.prod((getattr(weight, "quant_state", None) or weight).shape)


def _require_finite(logits: Tensor) -> None:
    if not logits.isfinite().all():
        raise NotFiniteError(
            "the model's logits are not finite; its weights hold NaN or are damaged"
        )


def _probe_images(model: PreTrainedModel, size: tuple[int, int]) -> Tensor:
    pixels = torch.randn(PROBE_IMAGES, 3, *size, generator=torch.Generator().manual_seed(0))
    return pixels.to(model.device, model.dtype)


def _probe(model: PreTrainedModel) -> Tensor:
    size = num_embeddings(model)
    return torch.linspace(size // 8, size // 2, PROBE_TOKENS).long()[None].to(model.device)


def _close(one: Tensor, other: Tensor, model: PreTrainedModel) -> bool:
    share = 1e-4 if model.dtype == torch.float32 else 5e-2
    return bool((one - other).abs().max() <= share * other.abs().max())
