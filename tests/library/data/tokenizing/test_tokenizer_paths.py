import sys
from pathlib import Path

import pytest

from p2pdiloco.data.tokenizing.tokenizer import (
    byte_tokenizer,
    is_byte_tokenizer,
    load_tokenizer,
    save_tokenizer,
)


@pytest.mark.skipif(sys.platform != "linux", reason="macOS takes only names in UTF-8")
def test_a_tokenizer_is_saved_and_loaded_where_the_path_is_latin_1(tmp_path: Path) -> None:
    folder = tmp_path / "caf\udce9" / "tokenizer"
    save_tokenizer(byte_tokenizer(), folder)
    assert (folder / "tokenizer.json").is_file()
    assert is_byte_tokenizer(load_tokenizer(str(folder)))
