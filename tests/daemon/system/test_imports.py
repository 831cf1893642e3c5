"""The garbage collector visits no imported library, and hides nothing without a new import."""

import gc
import sys
from pathlib import Path
from unittest.mock import patch

import pytest

from p2pdiloco_daemon.system import imports


def test_only_a_new_import_hides_objects_from_the_collector(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "large_library.py").write_text("import gc\nwas_collecting = gc.isenabled()\n")
    monkeypatch.syspath_prepend(tmp_path)
    with patch.dict(sys.modules), patch.object(imports, "freeze_objects") as freeze:
        assert not imports.import_lasting("large_library").was_collecting
        imports.import_lasting("large_library")
    assert freeze.call_count == 1
    assert gc.isenabled()
