"""Chooses which columns of a table a new run learns.

The result is a set of keys for the spec's [data] table, for an owner's run or a member's files.
Columns that the reader knows by name, such as `question` and `answer`, need no keys.

The *roles* are the inputs and the answer, or the inputs and the two *sides* of a preference pair.
One rule serves answers, labels, pairs and pictures. A role goes to the column that the owner names,
else to the one with a usual name. A role that is still *open* then goes to the likeliest column by
the traits in `table.py`.

The owner must confirm the choice if a column that it leaves out, a *rival*, could have a role too,
if the guessed columns could swap their roles, or if one of them is mostly empty.

The choice is written into the new spec. Reading the data never guesses, so that a spec keeps its
meaning.
"""

import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import chain

from p2pdiloco.data.cells import abridged, column_name
from p2pdiloco.data.column_names import (
    CHOSEN,
    CLASS_NAME,
    CONTEXTS,
    NUMBERED_OPTION_NAME,
    OPTION_NAME,
    PASSAGES,
    PROMPTS,
    REJECTED,
    VERDICT_WORD,
    WORSE_WORD,
    names_an_answer,
    names_an_input,
)
from p2pdiloco.data.row_shapes.choices import choices_in
from p2pdiloco.data.row_shapes.pair_rows import is_a_note, share_a_prompt
from p2pdiloco.data.tables.survey import DataSurvey, FileSample, RowKind, TableSample, as_table
from p2pdiloco.data.tables.table import COMPARED_ROWS_MAX, Column, Table
from p2pdiloco.display import escaped
from p2pdiloco.spec.data import OTHER_TABLES_MAX, DataSpec

Keys = dict[str, str | list[str] | bool]
"""Keys of the spec's [data] table with their values: the keys that name columns, and `header`."""

DOCUMENT_CHARACTERS = 1000
"""From this mean length on, texts are as likely to be a corpus as the inputs of a classifier."""

CRAWL_COLUMNS_MIN = 4
"""Documents with at least this many bookkeeping columns count as a published corpus, such as
FineWeb."""

_SIDE_KEYS = {"chosen_column", "rejected_column"}
_USER_MESSAGE = re.compile(r"""["'](role|from)["']\s*:\s*["'](user|human)["']""", re.IGNORECASE)
_ANSWER_MESSAGE = re.compile(r"""["'](role|from)["']\s*:\s*["'](assistant|gpt|model)["']""")
_OPTION_KEY = re.compile(r"\(?[a-z\d][.)]?", re.IGNORECASE)
"""Matches an answer that only refers to an option, such as "B", "(b)" or "2."."""
_SIDE = re.compile(r"(\w+[ _])?[ab012]|left|right|first|second|tie.*|both|neither", re.IGNORECASE)
"""Matches a value that names the winner of a pair, such as "model_a", "left" or "tie"."""


@dataclass(frozen=True, slots=True)
class ColumnChoice:
    """The columns that a new run should learn, and how certain that choice is."""

    keys: Keys = field(default_factory=dict)
    """The keys to set, including those that the owner has named. Rows of a usual shape need
    none."""
    is_clear: bool = True
    """False if `keys` are only the likeliest interpretation, which the owner must confirm."""
    examples: dict[str, str] = field(default_factory=dict)
    """An example value for each column."""
    is_found: bool = True
    """False if the data has a table, but none with all the columns that the owner has named."""
    refusal: str = ""
    """The reason why no choice of columns can make the data usable, or ""."""
    has_pictures: bool = False
    is_link: bool = False
    """Whether the rows merely link to a picture, as a table of products may, and so may be text."""
    question: str | None = None
    """What to ask about each picture, if the data is a table without questions."""


def choose_columns(
    survey: DataSurvey, named: Keys, *, wants_pairs: bool, may_lack_header: bool
) -> ColumnChoice:
    """Completes the keys that the owner has `named`, from a sample of the data.

    `wants_pairs` says that the task needs preference pairs. With `may_lack_header`, a first line
    that looks like data is read as a row, and the columns are named by their positions.
    """
    names = names_in(named)
    may_be_positions = all(name.isdecimal() for name in names)
    sample = survey.table() if may_be_positions else None
    if sample and may_lack_header and sample.has_header_line and Table(sample.rows).lacks_header:
        by_position = survey.without_header()
        choice = choose_columns(by_position, named, wants_pairs=wants_pairs, may_lack_header=False)
        if choice.is_found:
            # That the header is missing stays a guess, unless the owner has named positions.
            is_clear = choice.is_clear and bool(names)
            return replace(choice, keys={"header": False, **choice.keys}, is_clear=is_clear)
    if names or sample is None:
        sample = survey.with_columns(names)
    # No row has the named columns. That is the owner's mistake only if there is a table at all.
    if names and not sample.rows:
        examples = Table(survey.table().rows).examples
        refusal = sample.error if examples else ""
        return ColumnChoice(named, examples=examples, is_found=not examples, refusal=refusal)
    table = Table(sample.rows)
    choice = _choose_by_rule(table, sample, named, wants_pairs)
    return replace(choice, examples=table.examples)


def choose_about_pictures(table: Table, shape: tuple[str, ...], named: Keys) -> ColumnChoice:
    """Completes the `named` keys with the answer about each picture, and any question.

    `table` has the columns beside the pictures, of which those in `shape` have usual names.
    """
    texts = {key: named[key] for key in named.keys() & {"prompt_column", "completion_column"}}
    roles = _known_roles(table, shape, texts, wants_pairs=False)
    free = [each for each in table.learnable_columns if each.name not in roles.answers]
    # If it is the only text beside the pictures, a column such as `prompt` is their caption.
    may_ask = len(free) > roles.answers.count(None) and any(c.is_named_prompt for c in free)
    if roles.inputs is None and not may_ask:
        roles = replace(roles, inputs=[])
    choice = _fill_open_roles(table, roles, named, shape)
    is_clear = choice.is_clear and "completion_column" in choice.keys
    return ColumnChoice(named | choice.keys | texts, is_clear)


def unsettled_columns(survey: DataSurvey, *, wants_pairs: bool) -> ColumnChoice | None:
    """Returns the choice for data that needs named columns, if its spec names none."""
    data = survey.data
    given = data.model_fields_set
    if data.prompt_column or data.messages_column or data.chosen_column or "text_column" in given:
        return None
    may_lack_header = "header" not in given
    choice = choose_columns(survey, {}, wants_pairs=wants_pairs, may_lack_header=may_lack_header)
    return choice if choice.keys or choice.refusal else None


def choose_other_tables(survey: DataSurvey, named: Keys) -> list[tuple[str, ...]]:
    """Returns `data.other_tables`: the clear inputs and answers of tables beside the main data.

    A table that was merely found in a folder must have a column that is named like an answer, and
    is left out if the owner has `named` columns.
    """
    data = survey.data
    if data.dataset or len(survey.all_sources) < 2:
        return []
    tables = survey.unusual_tables()
    main = named
    if tables and not (named or survey.table().recognized_columns):
        main = _choose_for_files(tables.pop(0)).keys
        if not (main and survey.table().rows):
            return []
    if "text_column" in main:
        return []
    known = [set(names_in(main))] if main else []
    found = []
    for files in tables[:OTHER_TABLES_MAX]:
        choice = _choose_for_files(files)
        names = names_in(choice.keys)
        is_new = not any(each <= files[0].columns for each in known)
        if not (is_new and choice.is_clear and "completion_column" in choice.keys):
            continue
        is_meant = any(file.source.is_named for file in files)
        if is_meant or (names_an_answer(names[-1]) and not named):
            known.append(set(names))
            found.append(tuple(names))
    return found


def names_in(keys: Keys) -> list[str]:
    """Returns the columns that the keys name, in the form in which names are compared."""
    return [name for key in keys for name in names_under(key, keys)]


def names_under(key: str, keys: Keys) -> list[str]:
    """Returns the normalized names of the columns that one key names, or none if it is absent."""
    value = keys.get(key, [])
    if isinstance(value, bool):
        return []
    names = [value] if isinstance(value, str) else value
    return [column_name(name) for name in names]


def as_flags(keys: Keys) -> str:
    """Returns the options of `new` and `train` that set the keys."""
    words = []
    for key in keys:
        if key == "header":
            words.append("--no-header")
        elif key == "image_column":
            words += ["--set", f"data.{key}={keys[key]}"]
        else:
            words += [f"--{key.replace('_', '-')}", *names_under(key, keys)]
    return escaped(shlex.join(words))


def with_keys(data: DataSpec, keys: Keys) -> DataSpec:
    """Returns the table [data] as a new run with these columns would have it."""
    changes = {key: tuple(each) if isinstance(each, list) else each for key, each in keys.items()}
    if "completion_column" in keys and "labelled" not in data.model_fields_set:
        changes["labelled"] = True
    return data.model_copy(update=changes)


def completion_keys(inputs: Sequence[str], answer: str) -> Keys:
    """Returns the keys with which the model learns to answer the inputs."""
    return _prompt_keys(inputs) | {"completion_column": answer}


def preference_keys(inputs: Sequence[str], chosen: str, rejected: str) -> Keys:
    """Returns the keys of preference pairs. Without inputs, both sides begin with the prompt."""
    return _prompt_keys(inputs) | {"chosen_column": chosen, "rejected_column": rejected}


def _prompt_keys(inputs: Sequence[str]) -> Keys:
    if not inputs:
        return {}
    if len(inputs) == 1:
        return {"prompt_column": inputs[0]}
    return {"prompt_column": list(inputs)}


def _choose_for_files(files: list[FileSample]) -> ColumnChoice:
    sample = as_table(files, RowKind.OTHER)
    table = Table(sample.rows)
    if sample.has_header_line and table.lacks_header:
        return ColumnChoice()
    return _choose_by_rule(table, sample, {}, wants_pairs=False)


def _choose_by_rule(
    table: Table, sample: TableSample, named: Keys, wants_pairs: bool
) -> ColumnChoice:
    """Chooses a column that holds all of an example, or else the inputs and answers."""
    shape = sample.recognized_columns
    if named.keys() & {"text_column", "messages_column"}:
        return ColumnChoice(named)
    if sample.needs_names and not (named or wants_pairs):
        if len(shape) == 1:
            return ColumnChoice({"messages_column": shape[0]})
        return ColumnChoice(completion_keys([*_present(["context"], table), shape[0]], shape[1]))
    roles = _known_roles(table, shape, named, wants_pairs)
    if not (named or roles.are_pairs or len(shape) > 1):
        whole = ColumnChoice() if shape else _choose_whole_column(table)
        if whole:
            return whole
    return _fill_open_roles(table, roles, named, shape)


@dataclass(frozen=True, slots=True)
class _Roles:
    """The columns of each role. None stands for a role that is still open."""

    inputs: list[str] | None
    """It is empty if the answers hold the prompt, or if a picture is all of the input."""
    answers: list[str | None]
    """The answer, or the chosen and the rejected side."""

    @property
    def are_pairs(self) -> bool:
        return len(self.answers) == 2


def _known_roles(table: Table, shape: tuple[str, ...], named: Keys, wants_pairs: bool) -> _Roles:
    """Returns the roles that the owner has named, or else that columns have by usual names."""
    usual = () if named else shape
    chosen = names_under("chosen_column", named) or _present(CHOSEN, table)
    rejected = names_under("rejected_column", named) or _present(REJECTED, table)
    is_usual_pair = bool(usual and rejected and (wants_pairs or len(usual) > 1))
    has_sides = bool(named.keys() & _SIDE_KEYS or set(shape) & {*CHOSEN}) or is_usual_pair
    answers: list[str | None]
    if "completion_column" in named or not (has_sides or wants_pairs):
        answers = [next(iter(names_under("completion_column", named) or usual[1:]), None)]
    elif is_usual_pair or (usual and usual[-1] in CHOSEN and not wants_pairs):
        answers = [usual[-1], next(iter(rejected), REJECTED[0])]
    else:
        answers = [next(iter(names), None) for names in (chosen, rejected)]
    inputs = names_under("prompt_column", named) or None
    # The reader takes a column `user` for the prompt, but it may hold the names of people.
    has_people = any(each.name == "user" and each.holds_names for each in table.columns)
    if len(usual) > 1 and not (usual[0] == "user" and has_people):
        contexts = (name for name in CONTEXTS if table.examples.get(name) and name != usual[0])
        inputs = [usual[0], *contexts]
    elif inputs is None and len(answers) == 2:
        sides = [row.get(answers[0] or "") for row in table.rows[:1]]
        inputs = [] if any(_USER_MESSAGE.search(str(side)) for side in sides) else None
    return _Roles(inputs, answers)


def _fill_open_roles(
    table: Table, known: _Roles, named: Keys, shape: tuple[str, ...]
) -> ColumnChoice:
    """Gives each open role its likeliest column, and judges whether that choice is clear.

    The answers are chosen first, then the prompt, and then any further inputs. Throughout, `spare`
    holds the columns that have no role yet, and `free` those of them that could be learnt. `shape`
    has the columns that the reader would take by their usual names.
    """
    spare = _spare_columns(table, known)
    free = [each for each in spare if each in table.learnable_columns]
    num_open = known.answers.count(None)
    needs_input = known.inputs is None and not known.are_pairs
    num_needed = num_open + 1 if needs_input else num_open
    # Columns such as `author` count only if a role would otherwise stay open.
    main = [each for each in free if not each.is_note]
    free = main if len(main) >= num_needed else free
    new_answers = _likeliest_answers(free, num_open, are_sides=known.are_pairs)
    if len(new_answers) < num_open or len(free) < num_needed:
        return ColumnChoice(named)
    unplaced = iter(new_answers)
    answers = [name or next(unplaced).name for name in known.answers]
    free = [each for each in free if each not in new_answers]
    prompt = _likeliest_input(table, free, answers, named) if known.inputs is None else None
    inputs = [prompt.name] if prompt else known.inputs or []
    spare = [each for each in spare if each is not prompt and each not in new_answers]
    may_add = [each for each in spare if each in free] if prompt else spare
    further = (
        [] if "prompt_column" in named else _further_inputs(table, inputs, answers[0], may_add)
    )
    keys = (preference_keys if known.are_pairs else completion_keys)(inputs + further, *answers)
    # The reader needs no keys for its usual shapes.
    is_usual = not num_open and (prompt is None or shape[:-1] == (prompt.name,))
    if is_usual and not (named or further):
        return ColumnChoice()
    rivals = [each for each in spare if each in free or _may_hold_json(each)]
    is_input_open = bool(prompt or (new_answers and not inputs))
    has_rival = any(_is_rival(each, new_answers, is_input_open) for each in rivals)
    are_filled = all(each.is_filled for each in (prompt, *new_answers) if each)
    is_evident = are_filled and _is_evident(table, prompt, new_answers, keys)
    is_clear = is_evident and not (further or has_rival)
    is_guessed_pair = known.are_pairs and num_open and not named.keys() & _SIDE_KEYS
    refusal = _varying_winner_refusal(table, answers[1]) if is_guessed_pair else ""
    return ColumnChoice(keys, is_clear, refusal=refusal)


def _spare_columns(table: Table, known: _Roles) -> list[Column]:
    """Returns the columns that have no role yet.

    That excludes bookkeeping such as ids, comments on the answers, and the choices of a question.
    """
    answers = [each.name for each in table.columns if each.is_named_answer]
    choices = (_choice_columns(table, name) for name in filter(None, known.answers + answers))
    taken = {*(known.inputs or ()), *known.answers, "history", *chain.from_iterable(choices)}
    has_notes = known.are_pairs or (known.inputs and None not in known.answers)
    return [
        each
        for each in table.columns
        if not (each.name in taken or each.is_bookkeeping or (has_notes and is_a_note(each.name)))
    ]


def _choice_columns(table: Table, answer: str) -> set[str]:
    """Returns the columns of this answer's choices, which the reader adds to the prompt itself."""
    found = (choices_in(row, answer) for row in table.rows[:COMPARED_ROWS_MAX])
    return {name for choices in found if choices for name in choices.columns}


def _likeliest_answers(columns: Sequence[Column], count: int, *, are_sides: bool) -> list[Column]:
    """Returns the `count` columns that are most like answers. In a tie, the later one wins.

    Of a pair's two sides, one that is named like the worse answer comes second.
    """
    if are_sides:
        texts = [each for each in columns if each.is_prose] or columns
        columns = [each for each in texts if not each.is_named_prompt]

    def rank(column: Column) -> tuple[int, ...]:
        unlike = (
            not column.is_named_answer,
            "answer" not in column.name,
            column.is_named_prompt,
            column.name in (*PASSAGES, "text"),
            not column.is_answer,
        )
        later_first = -columns.index(column)
        return (later_first,) if are_sides else (*unlike, later_first)

    best = sorted(columns, key=rank)[:count]
    return sorted(best, key=lambda each: (bool(WORSE_WORD.search(each.name)), columns.index(each)))


def _likeliest_input(
    table: Table, columns: Sequence[Column], answers: Sequence[str], named: Keys
) -> Column | None:
    """Returns the column that is named like a prompt, or else the longest. A pair may need none."""
    if len(answers) == 2:
        begin_alike = _begin_alike(table, *answers)

        def may_be_prompt(column: Column) -> bool:
            is_text = column.is_prose or not (begin_alike or column.repeats or column.is_numeric)
            # Naming only sides that begin alike implies that there is no column of prompts.
            is_new = not (begin_alike and named) and not table.repeats_others(column.name, answers)
            return column.is_named_prompt or (is_text and is_new)

        columns = list(filter(may_be_prompt, columns))

    def rank(each: Column) -> tuple[bool, bool, bool, float]:
        return each.is_named_answer, not each.is_named_prompt, each.repeats, -each.length

    return min(columns, key=rank, default=None)


def _may_hold_json(column: Column) -> bool:
    return column.holds_objects and not column.is_named_like_metadata


def _is_rival(column: Column, answers: Sequence[Column], is_input_open: bool) -> bool:
    """Returns whether a left-out column could replace a guessed answer, or the input."""
    is_class = column.is_answer and not (column.is_prose or column.name in PROMPTS)
    may_be_input = column.may_be_learnt and not is_class
    is_as_likely = (column.is_answer or not each.is_answer for each in answers)
    return (is_input_open and may_be_input) or any(is_as_likely)


def _is_evident(table: Table, prompt: Column | None, guessed: Sequence[Column], keys: Keys) -> bool:
    """Returns whether names or repeating classes show which guessed column has which role."""
    if len(guessed) > 1:
        return False
    if prompt is None:
        # Without a prompt, nothing confirms a side of a pair, or an answer such as a title.
        may_be_other = ("chosen_column" in keys or each.is_note for each in guessed)
        return "prompt_column" in keys or not any(may_be_other)
    if "chosen_column" in keys:
        begin_alike = _begin_alike(table, *names_in(keys)[-2:])
        is_text = prompt.is_prose and not (prompt.repeats or prompt.is_answer or begin_alike)
        return (prompt.is_named_prompt or is_text) and all(c.is_named_answer for c in guessed)
    if not guessed:
        return True
    [answer] = guessed
    is_class = answer.is_answer and answer.num_distinct < prompt.num_distinct
    is_like_answer = answer.is_named_answer or prompt.is_named_prompt or is_class
    may_swap = prompt.is_named_answer or answer.is_named_prompt or answer.name in CONTEXTS
    return is_like_answer and not (answer.is_note or may_swap)


def _further_inputs(
    table: Table, inputs: Sequence[str], answer: str, unused: Sequence[Column]
) -> list[str]:
    """Returns the unused columns without which the prompt may be incomplete.

    A column qualifies if it is named like an input. A column with varied values also qualifies if
    it could tell equal prompts apart, or hold an option to which an answer such as "B" refers,
    unless the reader adds the options itself. A chat needs no further input.
    """
    if not (inputs and any(isinstance(row.get(inputs[0]), str) for row in table.rows)):
        return []
    num_prompts = len({tuple(str(row.get(name)) for name in inputs) for row in table.rows})
    prompts_repeat = 2 * num_prompts <= len(table.rows)
    num_keys = sum(bool(_OPTION_KEY.fullmatch(str(row.get(answer)))) for row in table.rows)
    answers_are_keys = 2 * num_keys > len(table.rows) and not _choice_columns(table, answer)

    def may_be_input(column: Column) -> bool:
        is_varied = column.is_prose or not column.repeats
        if prompts_repeat and is_varied and column.num_distinct > num_prompts:
            return not table.repeats_others(column.name, inputs)
        may_be_option = answers_are_keys and is_varied and not column.is_named_like_metadata
        if column.is_named_answer or not (may_be_option or _is_named_like_an_input(column)):
            return False
        return not table.repeats_others(column.name, (inputs[0], answer))

    return [each.name for each in unused if may_be_input(each)]


def _is_named_like_an_input(column: Column) -> bool:
    """Returns whether a column is named like part of a question, and is not a reference to one."""
    if NUMBERED_OPTION_NAME.fullmatch(column.name):
        return True
    is_option = bool(OPTION_NAME.fullmatch(column.name))
    return names_an_input(column.name) and (column.is_prose or is_option)


def _choose_whole_column(table: Table) -> ColumnChoice | None:
    """Chooses a column of chats or of plain text. Returns None for inputs with answers."""
    columns = table.learnable_columns
    if not columns:  # No column could be named in these rows.
        return ColumnChoice()
    chats = [each for each in columns if each.holds_chats]
    if chats:
        return ColumnChoice({"messages_column": chats[0].name}, is_clear=len(chats) == 1)
    text, *others = columns
    is_unnamed = not any(each.is_named_answer or each.is_named_prompt for each in others)
    if text.name == "text" and is_unnamed:
        has_documents = text.length >= DOCUMENT_CHARACTERS and len(table.columns) > 2
        if has_documents or all(each.is_named_like_metadata for each in others):
            return _choose_plain_text(table, text, has_documents=has_documents)
    if others:
        return None
    is_clear = len(table.columns) == 1 and not text.is_answer
    return ColumnChoice({"text_column": text.name}, is_clear)


def _choose_plain_text(table: Table, text: Column, *, has_documents: bool) -> ColumnChoice:
    """Chooses to learn the column `text` alone, unless another column could be its answer.

    `has_documents` says that the texts are as long as those of a corpus. A corpus with much
    bookkeeping is learnt as text even beside numbers, which score its texts.
    """
    others = [each for each in table.columns if each is not text and not each.is_bookkeeping]
    answers = [each for each in others if each.may_be_learnt and not each.is_named_like_metadata]
    if not answers and len(others) == 1:  # The only annotation may be the intended answer.
        [only] = others
        is_class = only.is_answer and (len(table.columns) == 2 or not only.tells_origin)
        is_value = not (only.may_be_learnt or has_documents)
        answers = [only] if is_class or is_value else []
    num_bookkeeping = sum(each.is_bookkeeping for each in table.columns)
    if has_documents and num_bookkeeping >= CRAWL_COLUMNS_MIN:
        answers = [each for each in answers if not each.is_numeric]
    if not answers:
        return ColumnChoice(refusal=_empty_labels_refusal(table))
    [answer] = _likeliest_answers(answers, 1, are_sides=False)
    return ColumnChoice(completion_keys([text.name], answer.name), is_clear=False)


def _empty_labels_refusal(table: Table) -> str:
    """Returns a refusal if a column is named like labels, and has no values."""
    for name, example in table.examples.items():
        if not example and CLASS_NAME.fullmatch(name):
            return (
                f"column {escaped(abridged(name))} has no values. If it holds formulas, open and "
                "save the workbook, which stores their results; --text-column text learns the "
                "texts alone"
            )
    return ""


def _varying_winner_refusal(table: Table, worse: str) -> str:
    """Returns a refusal if a column says for each row which of the guessed sides is better."""
    # A column that is named as the worse one is the worse one in every row.
    if worse in REJECTED or WORSE_WORD.search(worse):
        return ""
    for column in table.columns:
        # A verdict's values may be words for a side, or the names of the table's columns.
        names_sides = all(
            _SIDE.fullmatch(value) or column_name(value) in table.examples
            for value in column.values
        )
        is_verdict = names_sides or (VERDICT_WORD.search(column.name) and not column.is_prose)
        if is_verdict and column.num_distinct > 1 and not column.is_bookkeeping:
            return (
                f"column {escaped(abridged(column.name))} seems to say which of two answers has "
                "won. Such a table must be converted first, to the columns prompt, chosen and "
                "rejected; if one column is always the better, name it with --chosen-column"
            )
    return ""


def _begin_alike(table: Table, chosen: str, rejected: str) -> bool:
    """Returns whether the sides of most pairs share a start that is long enough to be a prompt."""
    rows = table.rows[:COMPARED_ROWS_MAX]
    pairs = [(str(row.get(chosen)), str(row.get(rejected))) for row in rows]
    # Sides that are lists of messages begin alike because of their syntax, and do not count.
    texts = (each for each in pairs if not _ANSWER_MESSAGE.search(each[0]))
    return 2 * sum(share_a_prompt(*each) for each in texts) > len(pairs)


def _present(names: Sequence[str], table: Table) -> list[str]:
    """Returns those of `names` that are columns of the table."""
    return [name for name in names if name in table.examples]
