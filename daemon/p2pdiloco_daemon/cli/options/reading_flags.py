"""The flags with which `join` and `eval` say how the user's own files are read.

Each adds a `data.KEY=VALUE` to the list `set`, which `member/own_columns.py` applies.
"""

import argparse
from collections.abc import Callable

from p2pdiloco_daemon.member.own_settings import checked_setting
from p2pdiloco_daemon.storage.peer_options import flag_of

_COLUMNS = {
    "prompt_column": "a table's input, in one or more columns",
    "completion_column": "its answers or labels",
    "chosen_column": "the better answers of preference pairs",
    "rejected_column": "the worse ones",
    "text_column": "a column of plain text",
    "messages_column": "a column of conversations",
}


def add_reading_flags(group: argparse._ActionsContainer) -> None:
    for key, words in _COLUMNS.items():
        add_setting(group, key, "NAME", words)
    group.add_argument(
        "--no-header",
        dest="set",
        action="append_const",
        const="data.header=false",
        help="the table's first line is data, and its columns are named 1, 2 ...",
    )
    add_setting(group, "label_means", "WHAT", "a column label is a class, or a verdict")
    add_setting(group, "answer_numbers", "HOW", "answers count from-0 or from-1, or are text")
    group.add_argument(
        "--nan-is-text",
        dest="set",
        action="append_const",
        const="data.nan_is_text=true",
        help="read values such as NaN and NULL, which otherwise count as missing",
    )
    group.add_argument(
        "--skip-bad-rows",
        dest="set",
        action="append_const",
        const="data.skip_bad_rows=true",
        help="go on even if more than 1 %% of your rows cannot be read",
    )
    add_setting(group, "system", "TEXT", "a system message for your chats, in place of the run's")
    group.add_argument(
        "--set",
        action="append",
        type=checked_setting,
        metavar="KEY=VALUE",
        help="set another key for reading your data, such as data.encoding=cp1252",
    )


def add_setting(
    group: argparse._ActionsContainer,
    key: str,
    metavar: str,
    words: str,
    parse: Callable[[str], object] = str,
) -> None:
    """Adds the flag that stands for `--set data.KEY=VALUE`."""
    group.add_argument(
        flag_of(key),
        dest="set",
        action="extend",
        nargs="+" if key == "prompt_column" else 1,
        type=lambda text: checked_setting(f"data.{key}={parse(text)}"),
        metavar=metavar,
        help=words,
    )
