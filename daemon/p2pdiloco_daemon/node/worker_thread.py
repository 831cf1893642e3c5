"""The thread in which a node encodes and merges, and the helpers that share its work."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext

from p2pdiloco.compress.threads import HELPERS_MAX, use_helpers
from p2pdiloco.registry import CODECS, MERGE_RULES
from p2pdiloco.spec import SyncSpec


def is_thread_safe(sync: SyncSpec) -> bool:
    """Returns whether helpers may share a run's merges.

    An installed codec or merge rule may reuse its buffers, so it must get one piece at a time.
    """
    has_installed_codec = CODECS.is_extension(sync.wire) or CODECS.is_extension(sync.mix_wire)
    return not (has_installed_codec or MERGE_RULES.is_extension(sync.merge))


@contextmanager
def worker_thread(num_cores: int) -> Iterator[ThreadPoolExecutor]:
    """Yields an executor that runs one job at a time, on about `num_cores` cores at most."""
    num_helpers = min(num_cores, HELPERS_MAX)
    with (
        ThreadPoolExecutor(num_helpers, "helper") if num_helpers > 1 else nullcontext() as helpers,
        ThreadPoolExecutor(1, "worker", use_helpers, (helpers,)) as worker,
    ):
        yield worker
