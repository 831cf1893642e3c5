"""Chooses the engine for a model: the built-in one if it can, and otherwise the fallback."""

from collections.abc import Callable

from transformers import PreTrainedModel

from p2pdiloco.errors import UnsupportedModelError
from p2pdiloco.rollout.backend import Backend
from p2pdiloco.rollout.engine import Engine, Limits
from p2pdiloco.rollout.fallback import FallbackEngine
from p2pdiloco.rollout.suffix import Drafter


def open_engine(
    model: PreTrainedModel,
    limits: Limits,
    clock: Callable[[], float],
    *,
    drafter: Drafter | None = None,
    reuse: bool = True,
    version: int = 0,
    recomputes: bool = True,
) -> Backend:
    """Returns an engine that has taken over the model. The arguments are those of `Engine`.

    Raises UserError if no engine computes the model correctly.
    """
    attention = model.config._attn_implementation
    try:
        return Engine(
            model,
            limits,
            clock,
            drafter=drafter,
            reuse=reuse,
            version=version,
            recomputes=recomputes,
        )
    except UnsupportedModelError as error:
        cause = error.cause
    if model.config._attn_implementation != attention:
        model.set_attn_implementation(attention)
    model.requires_grad_(False)
    return FallbackEngine(model, limits, clock, cause=cause, version=version, recomputes=recomputes)


def explain_fallback(engine: Backend) -> str | None:
    """Returns a sentence that says why the engine is the fallback, or None if it is not."""
    return engine.explanation if isinstance(engine, FallbackEngine) else None
