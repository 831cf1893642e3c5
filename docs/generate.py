"""Generates the references of commands, models, protocol versions, spec keys, status and metrics.

`make docs` runs it. A page's text above `MARKER` is written by hand, and is kept.
"""

import ast
import contextlib
import dataclasses
import inspect
import io
import json
import re
import tempfile
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from enum import Enum
from itertools import compress, pairwise
from pathlib import Path
from types import UnionType
from typing import (
    Annotated,
    Any,
    Literal,
    NamedTuple,
    TypeAliasType,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import tomlkit
from prometheus_client.parser import text_string_to_metric_families

from benchmarks.harness.families import FAMILIES
from p2pdiloco import RunSpec, parse_spec
from p2pdiloco.recipes import with_defaults
from p2pdiloco_daemon.cli.commands import COMMANDS, Command, Group
from p2pdiloco_daemon.options.flags import Argument, Operand
from p2pdiloco_daemon.status.figures import Metric, Private
from p2pdiloco_daemon.status.metrics import metrics_text
from p2pdiloco_daemon.status.view import Status

DOCS = Path(__file__).parent
MARKER = "<!-- `make docs` generates the rest of this page from the source. -->\n"

HOMES = ("new", "bootstrap", "join", "export")
"""The commands under which a shared flag is described, if one of them has it."""
COMMON_COMMANDS_MIN = 5
"""A flag that this many commands have is described before all commands, and not under each."""
NEW_OPTIONS = {
    "New model": "",
    "Gossip": "",
    "LoRA": "--model model --data data.txt --adapter lora",
    "Full": "--model model --data data.txt",
    "Vision": "--task vision --data data.txt",
    "RL": "--task rl --model model --adapter lora --code rewards.py",
}
"""The options of `new` for each kind of run."""
INPUT_KEYS = ("name", "task", "data.source", "data.paths", "rl.code", "model.")
"""Prefixes of the keys that only repeat those options."""
SIGNED_KEYS = ("genesis",)
"""`bootstrap` adds it."""
BOUND_SHOWN_MAX = 10_000
"""A larger upper bound of a key only guards against overflows, and is not shown."""
ALGORITHM_SECTIONS = ("plan", "pacing", "rounds", "fragments", "disagreement", "dispatching")
"""The sections of the status that serve to study the algorithms. The page links to the docstrings
of their fields, and does not repeat them."""

type _Identity = tuple[str, ...]
"""What is equal in two commands' flags if they are the same flag."""


def page_text(name: str) -> str:
    """Returns the page of that name as it should be."""
    head, _ = (DOCS / name).read_text("utf-8").split(MARKER)
    return head + MARKER + "\n" + "\n\n".join(filter(None, PAGES[name]())) + "\n"


def families() -> Iterator[str]:
    answers = {True: "yes", False: "no"}
    rows = [
        [each.name, f"`{each.model_type}`", answers[each.packs], answers[each.fuses_attention]]
        for each in FAMILIES.values()
    ]
    yield _table(
        ["Family", "`model_type`", "Chats share rows and prefixes", "Fused attention"], rows
    )


def commands() -> Iterator[str]:
    """Yields a section for each command. argparse's own formatting would vary with the terminal.

    The options that some `-h` shows are described, and the others only named. A flag that a few
    commands have is listed under one of them, to which the others link.
    """
    for group in Group:
        listed = [[_link(c.name), c.summary] for c in COMMANDS.values() if c.group is group]
        yield _table([group.value.capitalize(), "Purpose"], listed)
    usual = {_identity(each) for c in COMMANDS.values() for each in c.usual_arguments().values()}
    takers: dict[_Identity, dict[str, Argument]] = {}
    for name in (*HOMES, *COMMANDS):
        for argument in _shown(COMMANDS[name]):
            takers.setdefault(_identity(argument), {})[name] = argument
    common = {key for key, by_command in takers.items() if len(by_command) >= COMMON_COMMANDS_MIN}
    yield "## Common options"
    yield "\n".join(_common_flag(takers[key]) for key in takers if key in common)
    for command in COMMANDS.values():
        described, further = [], []
        shared: dict[str, list[str]] = {}
        for argument in _shown(command):
            key = _identity(argument)
            home = next(iter(takers[key]))
            is_operand = isinstance(argument.flag, Operand)
            if key in common and not is_operand:
                continue
            if home != command.name and not is_operand:
                shared.setdefault(home, []).append(argument.names[0])
            elif is_operand or key in usual:
                described.append(f"- {_usage(argument)}: {argument.help}")
            else:
                further.append(_usage(argument))
        others = [f"Further options: {', '.join(further)}."] if further else []
        others += [_borrowed(COMMANDS[home], flags, common) for home, flags in shared.items()]
        yield from (f"## {command.name}", command.description, "\n".join(described))
        yield "\n".join(others)


def _common_flag(by_command: Mapping[str, Argument]) -> str:
    """Describes a flag, and names the commands that have it."""
    argument = next(iter(by_command.values()))
    names = ", ".join(f"`{name}`" for name in COMMANDS if name in by_command)
    return f"- {_usage(argument)}: {argument.help}. For {names}."


def _shown(command: Command) -> list[Argument]:
    """Returns the arguments that are not hidden, the operands first."""
    shown = [each for each in command.options.arguments() if each.flag.help]
    return sorted(shown, key=lambda each: not isinstance(each.flag, Operand))


def _identity(argument: Argument) -> _Identity:
    return (*argument.names, argument.summary, argument.default_note)


def _usage(argument: Argument) -> str:
    return f"`{argument.usage(' '.join(argument.names))}`"


def _borrowed(home: Command, names: Sequence[str], common: Collection[_Identity]) -> str:
    """Names the flags that a command shares with `home`, or else the fewer that it does not."""
    flags = [each for each in _shown(home) if not isinstance(each.flag, Operand)]
    others = [f.names[0] for f in flags if f.names[0] not in names and _identity(f) not in common]
    if 0 < 2 * len(others) < len(names):
        return f"As for {_link(home.name)}: all but `{'`, `'.join(others)}`."
    return f"As for {_link(home.name)}: `{'`, `'.join(names)}`."


def _link(command: str) -> str:
    return f"[`{command}`](#{command})"


def spec_keys() -> Iterator[str]:
    """Yields the values that each kind of new run gets, and then a section for each table."""
    runs = {kind: _flat(_new_run(kind)) for kind in NEW_OPTIONS}
    schema = RunSpec.model_json_schema()
    tables = {"": schema} | {
        f"{name}.": schema["$defs"][reference.rpartition("/")[2]]
        for name, key in schema["properties"].items()
        if (reference := key.get("anyOf", [key])[0].get("$ref")) and name not in SIGNED_KEYS
    }
    chosen, sections = [], []
    for prefix, table in tables.items():
        rows = []
        for name, key in table["properties"].items():
            if f"{name}." in tables or name in SIGNED_KEYS:
                continue
            path, default = prefix + name, _literal(key.get("default"))
            values = [_literal(run[path]) if path in run else None for run in runs.values()]
            if set(values) - {None, default} and not path.startswith(INPUT_KEYS):
                changes = ["" if each in (None, default) else str(each) for each in values]
                chosen.append([f"`{path}`", default, *changes])
                default = "[by kind](#what-a-new-run-gets)"
            rows.append([f"`{name}`", default, _allowed(key), _description(key)])
        sections += [f"## [{prefix[:-1]}]", _description(table)] if prefix else ["## Keys"]
        sections.append(_table(["Key", "Default", "Values", "Meaning"], rows))
    yield _table(["Key", "Schema default", *NEW_OPTIONS], chosen)
    yield from sections


def _new_run(kind: str) -> RunSpec:
    """Runs `p2pdiloco new`, and fills in the file's defaults as `bootstrap` does."""
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        Path("model").mkdir()
        Path("model/config.json").write_text('{"hidden_size": 576}')
        Path("data.txt").write_text("A text to learn.")
        Path("rewards.py").touch()
        new = COMMANDS["new"]
        options = new.options.parsed(new.parse(["run.toml", *NEW_OPTIONS[kind].split()]))
        with contextlib.redirect_stdout(io.StringIO()):
            new.function(options)
        document = tomlkit.parse(Path("run.toml").read_text("utf-8"))
    if kind == "Gossip":
        document.setdefault("sync", {})["strategy"] = "gossip"
    return with_defaults(parse_spec(document.as_string(), kind))


def _flat(spec: RunSpec) -> dict[str, object]:
    tables = {name: table for name, table in spec if hasattr(table, "model_fields_set")}
    return dict(spec) | {f"{name}.{k}": v for name, table in tables.items() for k, v in table}


def _literal(value: object) -> str:
    return "" if value in (None, (), []) else f"`{json.dumps(value)}`"


def _description(schema: Mapping[str, Any]) -> str:
    """Returns the description in a JSON schema, with links to the pages that it names."""
    return re.sub(r"docs/([\w/-]+\.md)", r"[\1](../\1)", _line(schema.get("description", "")))


def _allowed(key: Mapping[str, Any]) -> str:
    """Describes the values that a JSON schema allows."""
    key = key.get("anyOf", [key])[0]
    if choices := key.get("enum", [key["const"]] if "const" in key else []):
        return ", ".join(f"`{choice}`" for choice in choices)
    if built_in := key.get("examples"):
        names = ", ".join(f"`{name}`" for name in built_in)
        return f"{names}, or an [extension](../internals/extending.md)"
    signs = {"minimum": "≥", "exclusiveMinimum": ">", "maximum": "≤", "exclusiveMaximum": "<"}
    shown = [name for name in signs if name in key and key[name] <= BOUND_SHOWN_MAX]
    bounds = [f"{signs[name]} {key[name]:.10g}" for name in shown]
    return " ".join([key["type"], ", ".join(bounds)])


def status_fields() -> Iterator[str]:
    """Yields the fields of the JSON and the metrics, from statuses in which all have a value.

    A metric that exports a field is named beside it, and only the others get a table.
    """
    bootstrap_peer = dataclasses.replace(_sample(Status), counters={})
    member = dataclasses.replace(bootstrap_peer, overview=None)
    document = member.to_json() | {"overview": bootstrap_peer.to_json()["overview"]}
    metrics = {
        sample.name.removeprefix("p2pdiloco_"): _Series(tuple(sample.labels), family.documentation)
        for status in (member, bootstrap_peer)
        for family in text_string_to_metric_families(metrics_text(status))
        for sample in family.samples
    }
    page = _StatusPage(metrics)
    yield "## JSON"
    yield from page.sections("", bootstrap_peer, document)
    yield "## Metrics"
    yield "Most metrics are named above, beside the field that they export. These are the others:"
    others = sorted(metrics.keys() - page.named_metrics)
    yield "\n".join(f"- {page.metric(name)}: {metrics[name].meaning}" for name in others)


class _Series(NamedTuple):
    """A metric as `GET /metrics` gives it."""

    labels: tuple[str, ...]
    meaning: str


@dataclasses.dataclass
class _StatusPage:
    """Describes the sections of the status, and each type of section only once."""

    metrics: Mapping[str, _Series]
    named_metrics: set[str] = dataclasses.field(default_factory=set)
    first_paths: dict[type, str] = dataclasses.field(default_factory=dict)

    def sections(
        self, path: str, section: Any, document: Mapping[str, Any], note: str = ""
    ) -> Iterator[str]:
        """Yields a list of the section's fields, and then those of the sections within it.

        `note` is what the enclosing section says of this one.
        """
        described = _docstrings(type(section))
        introduction = [described.pop(""), note]
        if path.startswith(ALGORITHM_SECTIONS):
            source = Path(inspect.getfile(type(section))).relative_to(DOCS.parent).as_posix()
            introduction.append(f"See [`{type(section).__name__}`](../../{source}).")
            described = {}
        hints = get_type_hints(type(section), include_extras=True)
        rows, plain = [], []
        children: list[str] = []
        for name, entry in document.items():
            value: Any = getattr(section, name, None)
            key = name
            if isinstance(entry, list) and entry:
                value, entry, key = value[0], entry[0], f"{name}[]"
            label, meaning = f"`{key}`", []
            if metrics := [a for a in get_args(hints.get(name)) if isinstance(a, Metric)]:
                self.named_metrics.add(metrics[-1].name)
                label += f" ({self.metric(metrics[-1].name)})"
                meaning.append(metrics[-1].help)
            meaning += [described[name]] if name in described else []
            is_private = Private() in get_args(hints.get(name))
            if dataclasses.is_dataclass(value):
                child = f"{path}.{key}".lstrip(".")
                if (first := self.first_paths.setdefault(type(value), child)) == child:
                    meaning += ["It is private."] if is_private else []
                    children += self.sections(child, value, entry, " ".join(meaning))
                    continue
                meaning.append(f"It has the fields of `{first}`.")
            if isinstance(value, Enum) and name != "cause":
                meaning.append(f"One of {', '.join(f'`{each.value}`' for each in type(value))}.")
            label += " (private)" if is_private else ""
            if meaning:
                rows.append(f"- {label}: {' '.join(meaning)}")
            else:
                plain.append(label)
        yield f"### {path}" if path else ""
        yield _line(" ".join(introduction))
        yield "\n".join([f"- {', '.join(plain)}", *rows] if plain else rows)
        yield from children

    def metric(self, name: str) -> str:
        """Returns a metric's name with its labels, as a query spells them."""
        labels = ",".join(self.metrics[name].labels)
        return f"`{name}{{{labels}}}`" if labels else f"`{name}`"


def _docstrings(kind: type) -> dict[str, str]:
    """Returns the docstrings of a class's fields by name, and its own under the empty name."""
    (definition,) = ast.parse(inspect.getsource(kind)).body
    assert isinstance(definition, ast.ClassDef)
    found = {"": _line(ast.get_docstring(definition) or "")}
    for pair in pairwise(definition.body):
        match pair:
            case ast.AnnAssign(target=ast.Name(name)), ast.Expr(ast.Constant(str(text))):
                found[name] = _line(text)
    return {name: re.sub(r"\bNone\b", "`null`", text) for name, text in found.items()}


def _sample(kind: Any) -> Any:
    """Returns a value of that type in which nothing is None or empty."""
    if isinstance(kind, TypeAliasType):
        return _sample(kind.__value__)
    origin, arguments = get_origin(kind), get_args(kind)
    if origin in (Annotated, Union, UnionType):
        return _sample(arguments[0])
    if origin is Literal:
        return arguments[0]
    if origin is Mapping:
        return {"key": _sample(arguments[1])}
    if origin in (Sequence, tuple):
        return tuple(map(_sample, arguments))
    if dataclasses.is_dataclass(kind) and isinstance(kind, type):
        return kind(**{name: _sample(hint) for name, hint in get_type_hints(kind).items()})
    return next(iter(kind)) if issubclass(kind, Enum) else kind(1)


def _table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Returns a table without its empty columns, or nothing if it has no rows."""
    filled = [any(row[i] for row in rows) for i in range(len(head))]
    lines = [
        "| " + " | ".join(_line(cell).replace("|", r"\|") for cell in compress(row, filled)) + " |"
        for row in (head, ["---"] * len(head), *rows)
    ]
    return "\n".join(lines) if rows else ""


def _line(text: str) -> str:
    return " ".join(text.split())


PAGES: dict[str, Callable[[], Iterator[str]]] = {
    "reference/cli.md": commands,
    "reference/models.md": families,
    "reference/spec.md": spec_keys,
    "reference/status.md": status_fields,
}

if __name__ == "__main__":
    for page in PAGES:
        (DOCS / page).write_text(page_text(page), "utf-8")
