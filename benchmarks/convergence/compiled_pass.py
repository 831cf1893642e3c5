"""A toy's forward and backward pass as one C++ function. Otherwise its step is mostly Python."""

from collections.abc import Sequence

import torch
from torch import Tensor, _inductor
from torch.func import functional_call
from torch.fx.experimental.proxy_tensor import make_fx
from torch.nn.functional import cross_entropy

from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.learn.packing import Row


class CompiledPass:
    """Serves every model with the parameters' shapes of `model`, for windows of one length."""

    def __init__(self, model: torch.nn.Module, length: int) -> None:
        names = [name for name, _ in model.named_parameters()]

        def loss_and_gradients(tokens: Tensor, *weights: Tensor) -> tuple[Tensor, ...]:
            named = dict(zip(names, weights, strict=True))
            options = {"use_cache": False, "attention_mask": mask}
            logits = functional_call(model, named, (tokens[None, :-1],), options).logits
            loss = cross_entropy(logits[0], tokens[1:])
            return loss, *torch.autograd.grad(loss, [w for w in weights if w.requires_grad])

        mask = torch.full((1, 1, length, length), -torch.inf).triu(1)
        inputs = [torch.zeros(length + 1, dtype=torch.int64), *model.parameters()]
        graph = make_fx(loss_and_gradients)(*inputs)
        for node in graph.graph.nodes:  # the compiler makes its own, and refuses those of the trace
            node.meta.pop("val", None)
        with torch.no_grad():
            self._run = _inductor.compile(
                graph, [t.detach() for t in inputs], {"cpp_wrapper": True}
            )

    def replace_in(self, trainer: InnerLoop) -> None:
        weights = [each.detach() for each in trainer.model.parameters()]
        trained = [each for each in trainer.model.parameters() if each.requires_grad]

        def accumulate(rows: Sequence[Row]) -> float:
            passes = [self._run(torch.tensor(window.tokens), *weights) for (window,) in rows]
            loss, *gradients = (
                each[0] if len(rows) == 1 else torch.stack(each).mean(0)
                for each in zip(*passes, strict=True)
            )
            for parameter, gradient in zip(trained, gradients, strict=True):
                parameter.grad = gradient.contiguous()
            return float(loss)

        vars(trainer)["_accumulate"] = accumulate
