"""Lets a process use hivemind's DHT without importing torch.

hivemind's top-level package imports all of its training code, and `hivemind.utils` two modules that
need torch. The DHT node and the client of p2pd use none of them.
"""

import importlib.util
import sys
from types import ModuleType

_UNUSED = {"hivemind.utils.mpfuture": "MPFuture", "hivemind.utils.tensor_descr": "TensorDescriptor"}


def leave_out_torch() -> None:
    """Stubs out the parts of hivemind that need torch, which makes its training code unusable.

    This has no effect unless it is called before anything imports hivemind.
    """
    if "hivemind" in sys.modules:
        return
    spec = importlib.util.find_spec("hivemind")
    if not spec:
        return
    sys.modules["hivemind"] = importlib.util.module_from_spec(spec)  # Its __init__ is not run.
    for name, unused in _UNUSED.items():
        module = ModuleType(name)
        sys.modules[name] = module
        setattr(module, unused, None)
