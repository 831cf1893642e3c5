"""Lets a process use hivemind's DHT without importing torch.

hivemind's top-level package imports all of its training code, and `hivemind.utils` two modules that
need torch. The DHT node and the client of p2pd use none of them.
"""

import importlib.util
import sys
from types import ModuleType

_UNUSED = {"hivemind.utils.mpfuture": "MPFuture", "hivemind.utils.tensor_descr": "TensorDescriptor"}


def leave_out_torch() -> None:
    """Must be called before anything imports hivemind. The rest of it is then unusable."""
    if "hivemind" in sys.modules or not (spec := importlib.util.find_spec("hivemind")):
        return
    sys.modules["hivemind"] = importlib.util.module_from_spec(spec)  # its __init__ is not run
    for name, unused in _UNUSED.items():
        sys.modules[name] = module = ModuleType(name)
        setattr(module, unused, None)
