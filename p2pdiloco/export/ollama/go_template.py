"""Writes a layout as a Go template for Ollama.

Each action begins with a dash, which drops the white space before it, so the template can be
indented. Ollama offers no functions for trimming or for formatting JSON, so we define those.

The result has those definitions, a loop over the messages that writes each one's pattern from the
layout, and the pattern of the prompt's end. The constants below are snippets of that template. A
word in capitals within one, such as NAME or BODY, is a placeholder that Python replaces.
"""

import json
from collections.abc import Iterator
from textwrap import indent

from p2pdiloco.export.ollama.layout import (
    BLANKS,
    POSITION_AFTER,
    Branch,
    Fact,
    Form,
    Layout,
    Part,
    Pattern,
    Slot,
    ToolsSlot,
    Value,
)
from p2pdiloco.export.ollama.probing import ReplyFormat

_POSITIONS = {
    Fact.IS_FIRST: '"start"',
    Fact.FOLLOWS_QUESTION: '"question"',
    Fact.FOLLOWS_ANSWER: '"answer"',
    Fact.FOLLOWS_CALL: '"call"',
    Fact.FOLLOWS_RESULT: '"result"',
}
_CONDITIONS = {
    **{fact: f"eq $previous {name}" for fact, name in _POSITIONS.items()},
    Fact.HAS_SYSTEM_TEXT: "$.System",
    Fact.HAS_SYSTEM_TURN: "$has_system_turn",
    Fact.HAS_TOOLS: "$.Tools",
    Fact.HAS_THINKING: "$turn.Thinking",
    Fact.HAS_TEXT_BESIDE_CALLS: "$turn.Content",
    Fact.IS_CURRENT: "ge $index $last_question",
    Fact.IS_LAST: "eq (len (slice $turns $index)) 1",
    Fact.IS_THINKING_OFF: "and $.IsThinkSet (not $.Think)",
}
_FIELDS = {
    Value.SYSTEM: "$.System",
    Value.CONTENT: "$turn.Content",
    Value.THINKING: "$turn.Thinking",
    Value.CALL_ID: "$call.ID",
    Value.CALL_NAME: "$call.Function.Name",
    Value.RESULT_ID: "$turn.ToolCallID",
    Value.RESULT_NAME: "$turn.ToolName",
}

# Goes through the messages once, to set the variables that `_CONDITIONS` reads. A request may end
# with the start of an answer, which the model is to continue. That is taken out of $turns.
_SURVEY = """\
{{- $turns := .Messages }}{{ $begun_answer := "" }}
{{- $last_question := 0 }}{{ $has_system_turn := false }}
{{- range $index, $turn := .Messages }}
  {{- if eq $turn.Role "system" }}{{ $has_system_turn = true }}
  {{- else if eq $turn.Role "user" }}{{ $last_question = $index }}
  {{- else if and (eq $turn.Role "assistant") (eq (len (slice $.Messages $index)) 1) }}
    {{- $turns = slice $turns 0 $index }}{{ $begun_answer = $turn.Content }}
  {{- end }}
{{- end }}
{{- $previous := "start" }}"""

_TRIM = """\
{{- define "trimmed" }}{{ $text := . }}
  {{- range len . }}
    {{- if eq (slice $text 0 1) BLANKS }}{{ $text = slice $text 1 }}{{ else }}{{ break }}{{ end }}
  {{- end }}
  {{- range len $text }}{{ $last := len (slice $text 1) }}
    {{- if eq (slice $text $last) BLANKS }}{{ $text = slice $text 0 $last }}
    {{- else }}{{ break }}{{ end }}
  {{- end }}
  {{- $text }}
{{- end }}""".replace("BLANKS", " ".join(map(json.dumps, BLANKS)))

# Rewrites Go's JSON as Python's, which has spaces or indents and does not escape <, > and &.
# It goes byte by byte, except that it copies 16 bytes of a string at once if none needs an escape,
# in which case their JSON has 18 bytes.
_RESPACE = r"""{{- define "NAME" }}{{ $rest := . }}{{ $is_quoted := false }}{{ $margin := "" }}
  {{- range len . }}{{ if not $rest }}{{ break }}{{ end }}
    {{- $next := slice $rest 0 1 }}
    {{- if and $is_quoted (gt (len $rest) 16) (eq (len (json (slice $rest 0 16))) 18) }}
      {{- $next = slice $rest 0 16 }}
    {{- else if eq $next "\\" }}{{ $next = slice $rest 0 2 }}
      {{- if eq $next "\\u" }}{{ $next = slice $rest 0 6 }}{{ end }}
    {{- else if eq $next "{" "[" }}
      {{- if eq (slice $rest 0 2) "{}" "[]" }}{{ $next = slice $rest 0 2 }}{{ end }}
    {{- end }}
    {{- $rest = slice $rest (len $next) }}
    {{- if eq $next "\"" }}{{ $is_quoted = not $is_quoted }}{{ $next }}
    {{- else if eq $next "\\u003c" }}{{ "<" }}
    {{- else if eq $next "\\u003e" }}{{ ">" }}
    {{- else if eq $next "\\u0026" }}{{ "&" }}
    {{- else if $is_quoted }}{{ $next }}
    {{- else if eq $next ":" }}{{ ": " }}
    {{- else if eq $next "," }}{{ print "," (or BREAK " ") $margin }}
    {{- else if eq $next "{" "[" }}{{ $margin = print $margin STEP }}{{ print $next BREAK $margin }}
    {{- else if eq $next "}" "]" }}{{ $margin = slice $margin (len STEP) }}
      {{- print BREAK $margin $next }}
    {{- else }}{{ $next }}{{ end }}
  {{- end }}
{{- end }}"""

# Runs BODY for each $key and $value of MAP, the required ones first, as `layout.py` does.
_IN_ORDER = """\
{{- range $wanted := $required }}{{ range $key, $value := MAP }}{{ if eq $key $wanted }}
BODY
{{- end }}{{ end }}{{ end }}
{{- range $key, $value := MAP }}{{ $is_required := false }}
  {{- range $required }}{{ if eq . $key }}{{ $is_required = true }}{{ end }}{{ end }}
  {{- if not $is_required }}
BODY
  {{- end }}
{{- end }}"""

_ADD_MEMBER = '{{- $members = print $members (and $members ",") (json $key) ":" (json $value) }}'

_TOOLS = r"""{{- define WRITER }}{{ range $number, $tool := $.Tools }}
  {{- if $number }}SEPARATOR{{ end }}
  {{- $schema := $tool.Function.Parameters }}{{ $required := $schema.Required }}{{ $members := "" }}
MEMBERS
  {{- $json := print "{\"name\":" (json $tool.Function.Name) }}
  {{- with $tool.Function.Description }}{{ $json = print $json ",\"description\":" (json .) }}
  {{- end }}
  {{- $json = print $json ",\"parameters\":{\"type\":" (json (or $schema.Type "object")) }}
PROPERTIES_AND_REQUIRED
  {{- if ne (json $schema.Defs) "null" }}{{ $json = print $json ",\"$defs\":" (json $schema.Defs) }}
  {{- end }}
  {{- template "NAME" (print BEFORE $json "}}" AFTER) }}
{{- end }}{{ end }}"""

_PROPERTIES = r"""{{- $json = print $json ",\"properties\":{" $members "}" }}"""
_REQUIRED = r"""{{- if ne (json $required) "null" }}
  {{- $json = print $json ",\"required\":" (json $required) }}
{{- end }}"""

_FIND_REQUIRED = """\
{{- $required := 0 }}
{{- range $.Tools }}
  {{- if eq .Function.Name $call.Function.Name }}{{ $required = .Function.Parameters.Required }}
  {{- end }}
{{- end }}"""

_ELEMENT = r"""{{- print "<parameter=" $key ">\n" }}
{{- if eq (printf "%T" $value) "string" }}{{ $value }}
{{- else if eq (json $value) "true" }}{{ TRUE }}
{{- else if eq (json $value) "false" }}{{ FALSE }}
{{- else }}{{ template "json" (json $value) }}{{ end }}
{{- "\n</parameter>\n" }}"""


def go_template_of(layout: Layout, replies: ReplyFormat) -> str:
    """Returns a Go template that writes the same prompts as `layout.prompt_of`."""
    lines = [
        *_definitions(layout),
        *_reply_tags(replies),
        _SURVEY,
        "{{- range $index, $turn := $turns }}",
        *_indented(_turn(layout)),
        "{{- end }}",
        *_lines(layout.patterns[Part.END]),
        "{{- $begun_answer }}",
    ]
    return "\n".join(lines)


def _definitions(layout: Layout) -> Iterator[str]:
    slots = layout.slots()
    forms = {slot.form for slot in slots if isinstance(slot, Slot)}
    if Form.TRIMMED in forms:
        yield _TRIM
    tools_slots = dict.fromkeys(slot for slot in slots if isinstance(slot, ToolsSlot))
    yield from (_tools(slot, is_required_first=layout.is_required_first) for slot in tools_slots)
    widths = {slot.indent or 0 for slot in tools_slots}
    if forms - {Form.AS_IS, Form.TRIMMED}:
        widths.add(0)
    for width in sorted(widths):
        named = _RESPACE.replace("NAME", _json_writer(width))
        with_breaks = named.replace("BREAK", _quoted("\n" if width else ""))
        yield with_breaks.replace("STEP", _quoted(" " * width))


def _json_writer(width: int | None) -> str:
    return f"json indented by {width}" if width else "json"


def _reply_tags(replies: ReplyFormat) -> Iterator[str]:
    """Yields a line that never runs, from which Ollama learns the tags in the model's replies.

    Ollama looks in the template's source for the text around `.Thinking` and `.ToolCalls`. It
    ignores fields of variables, such as `$turn.Thinking`, so the other lines cannot mislead it.
    """
    tags = ""
    if replies.think_tags:
        opening, closing = replies.think_tags
        tags += "{{ range .Messages }}" + opening + "{{ .Thinking }}" + closing + "{{ end }}"
    if replies.call_tag:
        tags += "{{ if .ToolCalls }}" + replies.call_tag + "{{ end }}"
    if tags:
        yield "{{- if false }}" + tags + "{{ end }}"


def _turn(layout: Layout) -> Iterator[str]:
    yield '{{- if eq $turn.Role "user" }}'
    yield from _step(layout, Part.QUESTION)
    if layout.has_tools:
        yield '{{- else if eq $turn.Role "tool" }}'
        yield from _step(layout, Part.RESULT)
        yield "{{- else if $turn.ToolCalls }}{{ $call := index $turn.ToolCalls 0 }}"
        yield from _step(layout, Part.FIRST_CALL)
        yield "  {{- range $call := slice $turn.ToolCalls 1 }}"
        yield from _indented(_step(layout, Part.FURTHER_CALL))
        yield "  {{- end }}"
    yield '{{- else if eq $turn.Role "assistant" }}'
    yield from _step(layout, Part.ANSWER)
    yield "{{- end }}"


def _step(layout: Layout, part: Part) -> Iterator[str]:
    yield from _indented(_lines(layout.patterns[part]))
    yield "  {{- $previous = " + _POSITIONS[POSITION_AFTER[part]] + " }}"


def _lines(pattern: Pattern) -> Iterator[str]:
    for item in pattern:
        match item:
            case str():
                yield "{{- " + _quoted(item) + " }}"
            case Branch(fact, then, otherwise):
                yield "{{- if " + _CONDITIONS[fact] + " }}"
                yield from _indented(_lines(then))
                if otherwise:
                    yield "{{- else }}"
                    yield from _indented(_lines(otherwise))
                yield "{{- end }}"
            case ToolsSlot():
                yield "{{- template " + _tools_writer(item) + " $ }}"
            case Slot(Value.ARGUMENTS, form):
                yield from _arguments(form)
            case Slot(value, Form.TRIMMED):
                yield '{{- template "trimmed" ' + _FIELDS[value] + " }}"
            case Slot(value, Form.JSON):
                yield '{{- template "json" (json ' + _FIELDS[value] + ") }}"
            case Slot(value):
                yield "{{- " + _FIELDS[value] + " }}"


def _tools(slot: ToolsSlot, *, is_required_first: bool) -> str:
    before, after = ("", "") if slot.is_function_alone else ('{"type":"function","function":', "}")
    text = _TOOLS.replace("MEMBERS", indent(_in_order("$schema.Properties", _ADD_MEMBER), "  "))
    members = (_REQUIRED, _PROPERTIES) if is_required_first else (_PROPERTIES, _REQUIRED)
    text = text.replace("PROPERTIES_AND_REQUIRED", indent("\n".join(members), "  "))
    text = text.replace("NAME", _json_writer(slot.indent))
    text = text.replace("BEFORE", _quoted(before)).replace("AFTER", _quoted(after))
    text = text.replace("WRITER", _tools_writer(slot))
    return text.replace("SEPARATOR", "{{ " + _quoted(slot.separator) + " }}")


def _tools_writer(slot: ToolsSlot) -> str:
    """Returns the quoted name of the definition that writes this slot."""
    things = "functions" if slot.is_function_alone else "tools"
    return _quoted(f"{things} as {_json_writer(slot.indent)}, joined by {slot.separator!r}")


def _arguments(form: Form) -> Iterator[str]:
    yield _FIND_REQUIRED
    if form is Form.JSON:
        yield '{{- $members := "" }}'
        yield _in_order("$call.Function.Arguments", _ADD_MEMBER)
        yield '{{- template "json" (print "{" $members "}") }}'
    else:
        true, false = ("True", "False") if form is Form.XML_WITH_CAPITALS else ("true", "false")
        element = _ELEMENT.replace("TRUE", _quoted(true)).replace("FALSE", _quoted(false))
        yield _in_order("$call.Function.Arguments", element)


def _in_order(mapping: str, body: str) -> str:
    return _IN_ORDER.replace("MAP", mapping).replace("BODY", indent(body, "    "))


def _indented(lines: Iterator[str]) -> Iterator[str]:
    return (indent(line, "  ") for line in lines)


def _quoted(text: str) -> str:
    """Quotes a text for Go, which reads JSON's strings. A Modelfile drops what is unprintable."""
    quoted = json.dumps(text, ensure_ascii=False)
    return "".join(each if each.isprintable() else f"\\U{ord(each):08x}" for each in quoted)
