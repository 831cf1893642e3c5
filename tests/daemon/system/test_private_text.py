"""A log gets none of the marked text, wherever it is put or cut, and the user gets all of it."""

from hypothesis import given
from hypothesis import strategies as st

from p2pdiloco_daemon.system.private_text import LEFT_OUT, private, redacted, unmarked

ROWS = st.text("ZQ \n\r\x02\x03")


@given(ROWS, st.integers(0, 40))
def test_no_line_and_no_start_of_a_message_gives_a_log_its_marked_text(row: str, cut: int) -> None:
    message = f"the row {private(row)} fails"
    for part in (message, message[:cut], *message.split("\n"), f"node: {private(message)}"):
        assert not {"Z", "Q"} & set(redacted(part))


@given(st.text("ZQ \n"))
def test_the_user_reads_the_message_as_it_was_written(row: str) -> None:
    assert unmarked(f"the row {private(row)} fails") == f"the row {row} fails"


def test_a_marked_paragraph_leaves_one_placeholder_between_the_other_words() -> None:
    paragraph = private("prompt: a\n\n  answer: b")
    assert redacted(f"samples:\n{paragraph}\nloss 2") == f"samples:\n{LEFT_OUT}\nloss 2"
