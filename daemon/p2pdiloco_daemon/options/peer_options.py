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
from p2pdiloco_daemon.options.flags import Argument, Flag, annotations_of, flag_of
from p2pdiloco_daemon.options.shared import SupervisedOptions
from p2pdiloco_daemon.storage.layout import JOIN_FILE, OPTIONS_FILE
lazy from p2pdiloco_daemon.storage.join_options import remembered_options

NOT_IN_ARGV = "not in argv"
"""The annotation of a field that is never written to a command line."""


@dataclass(frozen=True, slots=True)
class Remembered:
    """The annotation of an option that is saved for the next start."""

    parse: Callable[[str], object] | None = None
    """Reads a saved value, if that may have a form which the flag refuses."""
    write: Callable[[Any], str] = str
    displaces: tuple[str, ...] = ()
    """The remembered options that contradict this one, and are dropped if it is given."""
    needs: str | None = None
    """The option on which this one depends. If that is dropped, so is this one."""
    saves_default: bool = False
    """Whether the option is saved even if it has its default value."""


@dataclass(frozen=True, kw_only=True)
class PeerOptions(SupervisedOptions):
    """The options of a command that runs a peer. A field has the name of its flag."""

    IS_NODE: ClassVar[bool]

    dir: Path | None = None
    forget: Annotated[
        tuple[str, ...],
        Flag(
            "take back an option of the last start; name it without dashes (--forget announce), or "
            "all of them (--forget all); may be repeated",
            metavar="OPTION",
        ),
    ] = ()
    given: Annotated[frozenset[str], NOT_IN_ARGV] = frozenset()
    """The fields that the command line has set, possibly to their defaults."""

    @classmethod
    def parsed(cls, values: Mapping[str, Any]) -> Self:
        given = cls.given_in(values)
        return cls(**given, given=frozenset(given))

    @classmethod
    def from_saved(cls, words: Sequence[str]) -> tuple[Self, list[str]]:
        """Reads a saved command line. Returns its options, and the words that it cannot read."""
        arguments = cls._remembered_flags()
        values: dict[str, Any] = {}
        unknown = []
        # A leading operand, such as the FILE of `bootstrap`, is skipped.
        has_operand = bool(words) and not words[0].startswith("-")
        remaining = iter(words[1:] if has_operand else words)
        for word in remaining:
            flag, sign, text = word.partition("=")
            try:
                argument = arguments[flag]
                name = argument.dest
                if not argument.is_switch:
                    value = _saved_value(argument, text if sign else next(remaining))
                    values[name] = [*values.get(name, ()), value] if argument.is_repeated else value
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
            each.name: rule for each in fields(cls) for rule in annotations_of(each, Remembered)
        }

    @classmethod
    def _remembered_flags(cls) -> dict[str, Argument]:
        """Returns the own flag of each remembered field, by each of its spellings."""
        own_names = set(map(flag_of, cls.remembered_fields()))
        arguments = [each for each in cls.arguments() if each.names[0] in own_names]
        return {name: argument for argument in arguments for name in argument.names}

    def require_known_forget(self, *others: str) -> None:
        """Raises UserError unless `--forget` names remembered options, or one of `others`."""
        known = ["all", *(flag.removeprefix("--") for flag in self._remembered_flags()), *others]
        for name in self.forget:
            if name not in known:
                raise UserError(f"--forget: expected one of {', '.join(known)}, got {name!r}")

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
        """Returns these options, completed by the remembered ones of an `earlier` start.

        An earlier option is restored unless it is given anew, is named by `--forget`, is displaced
        by a given one, or needs one that is dropped in one of the last two ways.
        """
        if "all" in self.forget:
            return self
        rules = self.remembered_fields()
        chosen = rules.keys() & (self.given | self._changed())
        flags = self._remembered_flags()
        dropped = {flags[flag].dest for flag in map(flag_of, self.forget) if flag in flags}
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
                case values if field.default == ():  # The flag may be repeated.
                    words += [f"{flag}={write(value)}" for value in values]
                case value:
                    words.append(f"{flag}={write(value)}")
        return words


def _saved_value(argument: Argument, text: str) -> object:
    """Reads one saved value. Raises ValueError or ArgumentTypeError."""
    [rule] = annotations_of(argument.field, Remembered)
    if argument.choices and text not in argument.choices:
        raise ValueError(f"expected one of {', '.join(argument.choices)}, got {text!r}")
    return (rule.parse or argument.parse)(text)
