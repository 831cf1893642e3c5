"""Records and examples reach the processes that tokenize without running Python code for each."""

import pytest

from p2pdiloco.data.records import ChatPiece, Conversation, Document, Example


@pytest.mark.parametrize("kind", [Document, Conversation, Example, ChatPiece])
def test_pickle_takes_them_as_they_are(kind: type) -> None:
    assert kind.__getstate__ is object.__getstate__
    assert not hasattr(kind, "__setstate__")
