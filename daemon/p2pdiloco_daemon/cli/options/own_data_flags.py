"""The flags of `join` for a run whose members bring their own data."""

import argparse
from collections.abc import Callable

from p2pdiloco_daemon.member.own_settings import checked_setting
from p2pdiloco_daemon.storage.peer_options import flag_of
from p2pdiloco_daemon.system.number_arguments import token_count

_COLUMNS = {
    "prompt_column": "a table's input, in one or more columns",
    "completion_column": "its answers or labels",
    "chosen_column": "the better answers of preference pairs",
    "rejected_column": "the worse ones",
    "text_column": "a column of plain text",
    "messages_column": "a column of conversations",
}


def add_own_data_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("your own data")
    group.add_argument(
        "--data",
        action="append",
        metavar="PATH",
        help="in a run whose members bring their own data: a file, folder or quoted pattern to "
        "train on; may be repeated, and is remembered. The files never leave this machine, but "
        "what the model learns from them does",
    )
    group.add_argument(
        "--hide-result",
        action="store_true",
        help="do not tell the run's owner the loss and accuracy on your data; is remembered",
    )
    group = parser.add_argument_group("how it is read (remembered until the next --data)")
    for key, words in _COLUMNS.items():
        _add_setting(group, key, "NAME", words)
    group.add_argument(
        "--no-header",
        dest="set",
        action="append_const",
        const="data.header=false",
        help="the table's first line is data, and its columns are named 1, 2 ...",
    )
    _add_setting(group, "system", "TEXT", "a system message for your chats, in place of the run's")
    _add_setting(group, "max_tokens", "N", "take only the start of your data", token_count)
    group.add_argument(
        "--set",
        action="append",
        type=checked_setting,
        metavar="KEY=VALUE",
        help="set another key for reading your data, such as data.encoding=cp1252",
    )


def _add_setting(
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
