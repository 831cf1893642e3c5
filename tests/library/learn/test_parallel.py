"""Ranks get equal shares of a batch's work."""

from p2pdiloco.learn.parallel import deal


def test_a_long_row_counts_for_several_short_ones() -> None:
    assert deal([8000, 4000, 3000, 900], int, 2) == [[8000], [4000, 3000, 900]]


def test_rows_of_one_length_are_dealt_in_turn() -> None:
    assert deal("abcde", len, 3) == [["a", "d"], ["b", "e"], ["c"]]
