"""Declares command-line options as the typed fields of a dataclass, and parses them with argparse.

    @dataclass(frozen=True, kw_only=True)
    class GreetOptions(Options):
        name: Annotated[str, Operand("whom to greet")]
        times: Annotated[int, Flag("how often", metavar="N")] = 1

A field gives its option a name, a type and a default. A `bool` is a switch, a `Literal` lists the
choices, a `tuple[X, ...]` may be repeated, and a field without a default is required. A tuple of
flags may fill one field. If each of them has a `key`, the field is a mapping with those keys.
"""

import argparse
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import KW_ONLY, MISSING, Field, dataclass, fields
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal, Self, Union, get_args, get_origin

_FLAG_NAME = re.compile(r"^--[a-z_-]+(?==|$)")


@dataclass(frozen=True, slots=True)
class Flag:
    """The annotation of a field that a flag sets."""

    help: str | None
    """`-h` shows it up to its first semicolon. None hides a flag that is not for people."""
    _: KW_ONLY
    names: str = ""
    """The flag's spellings, separated by spaces, unless it has the name of its field."""
    metavar: str | None = None
    parse: Callable[[str], object] | None = None
    """Reads one value, if the field's type cannot. Raises ValueError or ArgumentTypeError."""
    choices: Collection[str] | None = None
    nargs: Literal["?", "*", "+"] | None = None
    const: object = None
    """The value of the flag when it is given without one. Without `nargs`, it never takes one."""
    action: type[argparse.Action] | None = None
    key: str | None = None
    """The key that the flag sets, if its field is a mapping."""
    default_help: str | None = None
    """What the help says of the default, if the field's value does not tell it."""
    section: str = ""
    """The heading under which `--help` lists the flag."""
    one_of: str = ""
    """The name of a group of flags that exclude each other."""


class Operand(Flag):
    """The annotation of a field that a positional argument sets."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Nested:
    """The annotation of a field that holds other `Options`, whose flags the command takes too."""

    only: Collection[str] | None = None
    without: Collection[str] = ()

    def includes(self, field_name: str) -> bool:
        return field_name not in self.without and (self.only is None or field_name in self.only)


@dataclass(frozen=True, kw_only=True)
class Options:
    """The base of a command's options."""

    USUAL: ClassVar[str] = ""
    """The arguments that `-h` shows, separated by spaces, if not all of them fit on a screen."""

    @classmethod
    def arguments(cls) -> list[Argument]:
        return [argument for field in fields(cls) for argument in _arguments_of(field)]

    @classmethod
    def parser(cls, **settings: Any) -> argparse.ArgumentParser:
        """Returns a parser of these options, in whose result an absent option is None."""
        parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, **settings)
        sections: dict[str, argparse._ActionsContainer] = {"": parser}
        groups: dict[str, argparse._ActionsContainer] = {}
        for argument in cls.arguments():
            section, one_of = argument.flag.section, argument.flag.one_of
            if section not in sections:
                sections[section] = parser.add_argument_group(section)
            if one_of and one_of not in groups:
                groups[one_of] = sections[section].add_mutually_exclusive_group()
            argument.add_to(groups[one_of] if one_of else sections[section])
        return parser

    @classmethod
    def parsed(cls, values: Mapping[str, Any]) -> Self:
        """Builds the options from the values of their parser. A subclass may raise UserError."""
        return cls(**cls.given_in(values))

    @classmethod
    def given_in(cls, values: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the fields that the values of a parser set, possibly to their defaults."""
        found = {field.name: _value_of(field, values) for field in fields(cls)}
        return {name: value for name, value in found.items() if value not in (None, (), {})}


@dataclass(frozen=True, slots=True)
class Argument:
    """A flag or an operand, together with the field that it sets."""

    flag: Flag
    field: Field[Any]

    @property
    def names(self) -> list[str]:
        """The flag's spellings, or the operand's placeholder."""
        if isinstance(self.flag, Operand):
            return [self.metavar]
        return self.flag.names.split() or [flag_of(self.field.name)]

    @property
    def dest(self) -> str:
        """The name of the argument's value in the parser's result."""
        return f"{self.field.name}:{self.flag.key}" if self.flag.key else self.field.name

    @property
    def is_switch(self) -> bool:
        has_only_const = self.flag.const is not None and self.flag.nargs is None
        return has_only_const or _element_of(self.field.type) is bool

    @property
    def is_repeated(self) -> bool:
        """Whether the argument takes several values, by its `nargs` or as a `tuple[X, ...]`."""
        return self.flag.nargs in ("*", "+") or ... in get_args(_bare_type(self.field))

    @property
    def is_required(self) -> bool:
        return self.field.default is MISSING and self.field.default_factory is MISSING

    @property
    def choices(self) -> Collection[str] | None:
        kind = _element_of(self.field.type)
        return get_args(kind) if get_origin(kind) is Literal else self.flag.choices

    @property
    def metavar(self) -> str:
        return self.flag.metavar or "|".join(self.choices or ()) or self.field.name.upper()

    @property
    def parse(self) -> Callable[[str], object]:
        kind: Callable[[str], object] = _element_of(self.field.type)
        return self.flag.parse or (kind if kind in (int, float, Path) else str)

    @property
    def default_note(self) -> str:
        """The end of the help that tells the default, which is empty if there is none to tell."""
        default = self.flag.default_help or self.field.default
        if default in (MISSING, None, "", ()) or isinstance(default, bool):
            return ""
        words = default if isinstance(default, tuple) else [default]
        return f" (default: {' '.join(map(str, words))})"

    @property
    def summary(self) -> str:
        """The first clause of the help."""
        return str(self.flag.help).partition("; ")[0]

    @property
    def help(self) -> str:
        return f"{self.flag.help}{self.default_note}"

    def usage(self, name: str) -> str:
        """Returns the argument as a help page shows it under one of its `names`."""
        if self.is_switch:
            return name
        forms = {None: "{}", "?": "[{}]", "*": "[{} ...]", "+": "{} ..."}
        value = forms[self.flag.nargs].format(self.metavar)
        return value if isinstance(self.flag, Operand) else f"{name} {value}"

    def add_to(self, parser: argparse._ActionsContainer) -> None:
        flag = self.flag
        text = argparse.SUPPRESS if flag.help is None else self.help.replace("%", "%%")
        if self.is_switch:
            action = "append_const" if self.is_repeated else "store_const"
            const = True if flag.const is None else flag.const
            parser.add_argument(*self.names, dest=self.dest, action=action, const=const, help=text)
            return
        settings: dict[str, Any] = {
            "type": self.parse,
            "choices": self.choices,
            "nargs": flag.nargs,
            "metavar": self.metavar,
            "help": text,
        }
        if isinstance(flag, Operand):
            parser.add_argument(self.dest, **settings)
            return
        action = ("extend" if flag.nargs else "append") if self.is_repeated else "store"
        settings |= {"action": flag.action or action, "const": flag.const}
        parser.add_argument(*self.names, dest=self.dest, required=self.is_required, **settings)


def flag_of(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def with_dashes(words: Sequence[str]) -> list[str]:
    """Returns the words with dashes for the underscores in flags, which TRL's users type."""
    end = words.index("--") if "--" in words else len(words)
    mended = (_FLAG_NAME.sub(lambda name: name[0].replace("_", "-"), w) for w in words[:end])
    return [*mended, *words[end:]]


def annotations_of[T](field: Field[Any], kind: type[T]) -> list[T]:
    """Returns the field's annotations of this kind, also those that stand together in a tuple."""
    marks = get_args(field.type)[1:] if get_origin(field.type) is Annotated else ()
    flat = (each for mark in marks for each in (mark if isinstance(mark, tuple) else (mark,)))
    return [each for each in flat if isinstance(each, kind)]


def _arguments_of(field: Field[Any]) -> Iterator[Argument]:
    for flag in annotations_of(field, Flag):
        yield Argument(flag, field)
    for nested in annotations_of(field, Nested):
        inner = _bare_type(field).arguments()
        yield from (argument for argument in inner if nested.includes(argument.field.name))


def _value_of(field: Field[Any], values: Mapping[str, Any]) -> object:
    """Returns the field's value in a parser's result, which is None or empty if it is not given."""
    given = [each for each in _arguments_of(field) if values.get(each.dest) is not None]
    if annotations_of(field, Nested):
        return _bare_type(field).parsed({each.dest: values[each.dest] for each in given})
    if given and given[0].flag.key:
        return {each.flag.key: values[each.dest] for each in given}
    value = values.get(field.name)
    return tuple(value) if isinstance(value, list) else value


def _bare_type(field: Field[Any]) -> Any:
    return get_args(field.type)[0] if get_origin(field.type) is Annotated else field.type


def _element_of(kind: Any) -> Any:
    """Returns the type of one value, such as `int` for `int | None` and for `tuple[int, ...]`."""
    is_wrapped = get_origin(kind) in (Annotated, Union, tuple)
    return _element_of(get_args(kind)[0]) if is_wrapped else kind
