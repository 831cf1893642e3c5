"""The base of the options of `join` and `bootstrap`, most of which a peer remembers.

A remembered option applies again at the next start, unless the user gives another value, gives an
option that contradicts it, or drops it with `--forget`.
"""

import shlex
import sys
from argparse import ArgumentTypeError
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Annotated, Any, ClassVar, Self, get_args

from p2pdiloco.display import printable
from p2pdiloco.errors import UserError
from p2pdiloco_daemon.storage.join_options import remembered_options
from p2pdiloco_daemon.storage.layout import JOIN_FILE, OPTIONS_FILE

NOT_IN_ARGV = "not in argv"
"""The annotation of a field that is never written to a command line."""


@dataclass(frozen=True, slots=True)
class Remembered:
    """The annotation of an option that is saved for the next start."""

    parse: Callable[[str], object] = str
    """Reads one saved value. Raises ValueError or ArgumentTypeError."""
    write: Callable[[Any], str] = str
    displaces: tuple[str, ...] = ()
    """The remembered options that contradict this one, and are dropped if it is given."""
    needs: str | None = None
    """The option together with which this one is dropped."""
    saves_default: bool = False
    """Whether the option is saved even if it has its default value."""


@dataclass(frozen=True, kw_only=True)
class PeerOptions:
    """The options of a command that runs a peer. A field has the name of its flag.

    A field whose default is False is a switch, and one whose default is () may be repeated.
    """

    IS_NODE: ClassVar[bool]

    dir: Path | None = None
    forget: tuple[str, ...] = ()
    supervisor_fd: int | None = None
    events: bool = False
    given: Annotated[frozenset[str], NOT_IN_ARGV] = frozenset()
    """The fields that the command line has set, possibly to their defaults."""

    @classmethod
    def parsed(cls, values: Mapping[str, Any]) -> Self:
        """Builds the options from the values of a parser, which must set no defaults of its own."""
        given: dict[str, Any] = {}
        for field in fields(cls):
            value = values.get(field.name)
            is_absent = value is None or value is False or value in ([], {})
            if not is_absent:
                given[field.name] = tuple(value) if isinstance(value, list) else value
        return cls(**given, given=frozenset(given))

    @classmethod
    def from_saved(cls, words: Sequence[str]) -> tuple[Self, list[str]]:
        """Reads a saved command line. Returns its options, and the words that it cannot read."""
        rules = cls.remembered_fields()
        names = {flag_of(name): name for name in rules}
        values: dict[str, Any] = {}
        unknown = []
        has_operand = bool(words) and not words[0].startswith("-")
        remaining = iter(words[1:] if has_operand else words)
        for word in remaining:
            flag, sign, text = word.partition("=")
            try:
                name = names[flag]
                default = getattr(cls, name)
                if default is not False:
                    value = rules[name].parse(text if sign else next(remaining))
                    values[name] = [*values.get(name, ()), value] if default == () else value
                elif sign:
                    unknown.append(word)
                else:
                    values[name] = True
            except KeyError, StopIteration, ValueError, ArgumentTypeError:
                unknown.append(word)
        return cls.parsed(values), unknown

    @classmethod
    def remembered_fields(cls) -> dict[str, Remembered]:
        return {
            field.name: annotation
            for field in fields(cls)
            for annotation in get_args(field.type)
            if isinstance(annotation, Remembered)
        }

    @property
    def directory(self) -> Path:
        """The peer's directory, once `--dir` has named it or it has been chosen."""
        assert self.dir is not None
        return self.dir

    def to_argv(self) -> list[str]:
        """Returns the arguments that give these options to another process."""
        return self._words(self.given | self._changed())

    def to_saved(self) -> list[str]:
        """Returns the remembered options, as arguments that hold in any working directory."""
        changed = self._changed()
        rules = self.remembered_fields()
        return self._words([name for name in rules if name in changed or rules[name].saves_default])

    def merged(self, earlier: Self) -> Self:
        """Returns these options, with those of an `earlier` start that they leave standing."""
        if "all" in self.forget:
            return self
        rules = self.remembered_fields()
        chosen = rules.keys() & (self.given | self._changed())
        dropped = {name.replace("-", "_") for name in self.forget}
        for name in chosen:
            dropped.update(rules[name].displaces)
        dependent = {name for name, rule in rules.items() if rule.needs in dropped - chosen}
        restored = rules.keys() - chosen - dropped - dependent
        return replace(self, **{name: getattr(earlier, name) for name in restored})

    def recalled(self) -> Self:
        """Returns these options merged with those that the directory remembers, and prints those.

        Nothing is restored from the directory of the other kind of peer. Raises UserError if the
        saved options are damaged.
        """
        is_node = (self.directory / JOIN_FILE).exists()
        return self.recalled_from(OPTIONS_FILE) if is_node == self.IS_NODE else self

    def recalled_from(self, name: str) -> Self:
        """Does what `recalled` does, with the options in the directory's file of this name."""
        if "all" in self.forget:
            return self
        earlier, unknown = self.from_saved(remembered_options(self.directory, name) or ())
        if unknown:
            raise UserError(
                f"{self.directory / name} has an option that cannot be used "
                f"({unknown[0]}); start without those options: --forget all"
            )
        merged = self.merged(earlier)
        words = merged._words(merged._changed() - self._changed())
        if words:
            line = f"as at the last start: {shlex.join(words)} (--forget OPTION takes one back)"
            print(printable(line), file=sys.stderr, flush=True)
        return merged

    def _changed(self) -> set[str]:
        """Returns the fields that differ from their defaults."""
        defaults = vars(type(self)())
        return {name for name, value in vars(self).items() if value != defaults[name]}

    def _words(self, names: Collection[str]) -> list[str]:
        """Returns the flags of the named fields, in the order of the fields."""
        rules = self.remembered_fields()
        words = []
        for field in fields(self):
            if field.name not in names or NOT_IN_ARGV in get_args(field.type):
                continue
            flag = flag_of(field.name)
            write = rules.get(field.name, Remembered()).write
            match getattr(self, field.name):
                case None | False:
                    pass
                case True:
                    words.append(flag)
                case Mapping() as texts:
                    words += [f"{flag_of(name)}={text}" for name, text in texts.items()]
                case values if field.default == ():
                    words += [f"{flag}={write(value)}" for value in values]
                case value:
                    words.append(f"{flag}={write(value)}")
        return words


def flag_of(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def one_of(choices: Sequence[str]) -> Callable[[str], str]:
    """Returns a parser for a saved value that must be among `choices`."""

    def choice(text: str) -> str:
        if text not in choices:
            raise ValueError(f"expected one of {', '.join(choices)}, got {text!r}")
        return text

    return choice
