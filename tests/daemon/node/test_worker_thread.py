"""Only the built-in codecs and merge rules run beside helper threads."""

import pytest

from p2pdiloco.spec import SyncSpec
from p2pdiloco_daemon.node.worker_thread import is_thread_safe


@pytest.mark.parametrize("key", ["wire", "mix_wire", "merge"])
def test_an_installed_codec_or_merge_rule_gets_no_helpers(key: str) -> None:
    built_in = SyncSpec()
    assert is_thread_safe(built_in)
    assert not is_thread_safe(built_in.model_copy(update={key: "my-diloco:part"}))
