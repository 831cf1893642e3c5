"""Chooses which columns of a table a new run learns.

The result is a set of keys for the spec's [data] table. They describe plain text, chats, inputs
with an answer, or preference pairs. Columns that the reader recognizes by name, such as `question`
and `answer`, need no keys. `_choose_by_rule` picks the rule for each case, and `table.Column` has
the traits that the rules use.

Every column is either used or left out. The owner must confirm the choice if a column that it
leaves out could be the input or the answer, or if the used columns could swap roles.

The choice is written into the new spec. Reading the data never guesses, so that a spec keeps its
meaning.
"""

import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from p2pdiloco.data.cells import abridged, column_name
from p2pdiloco.data.column_names import (
    CHOSEN,
    CLASS_NAME,
    CONTEXTS,
    NUMBERED_OPTION_NAME,
    OPTION_NAME,
    PASSAGES,
    REJECTED,
    VERDICT_WORD,
    WORSE_WORD,
    names_an_input,
)
from p2pdiloco.data.row_shapes.choices import choices_in
from p2pdiloco.data.row_shapes.pair_rows import is_a_note, share_a_prompt
from p2pdiloco.data.tables.file_sample import FileSample, RowKind
from p2pdiloco.data.tables.survey import DataSurvey, TableSample, as_table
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
        rows = [row.cells for row in files[0].rows]
        answer = Column(names[-1], rows, is_first=False)
        is_meant = any(file.source.is_named for file in files)
        is_filled = 2 * len(answer.values) > len(rows)
        if is_filled and (is_meant or (answer.is_named_answer and not named)):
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
        flag = "--no-header" if key == "header" else f"--{key.replace('_', '-')}"
        words += [flag, *names_under(key, keys)]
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


def _choose_by_rule(
    table: Table, sample: TableSample, named: Keys, wants_pairs: bool
) -> ColumnChoice:
    """Chooses the columns by the rule that fits the named keys and the shape of the rows.

    `has_sides` means that the owner or the rows' shape names a side of a pair, and `needs_sides`
    that the task wants pairs which the reader would not find by itself.
    """
    shape = sample.recognized_columns
    has_answer = bool(named.keys() & {"completion_column", "text_column", "messages_column"})
    has_sides = bool(named.keys() & _SIDE_KEYS or set(shape) & {*CHOSEN})
    is_recognized = bool(shape) and (not wants_pairs or bool(_present(REJECTED, table)))
    if sample.needs_names and not (named or wants_pairs):
        if len(shape) == 1:
            return ColumnChoice({"messages_column": shape[0]})
        return ColumnChoice(completion_keys([*_present(["context"], table), shape[0]], shape[1]))
    if not named and is_recognized and len(shape) > 1:
        return _choose_for_recognized_columns(table, shape)
    needs_sides = wants_pairs and (bool(named) or not is_recognized)
    if not has_answer and (has_sides or needs_sides):
        return _choose_pairs(table, named)
    if named:
        return _complete_named(table, named)
    # The reader needs no keys for these rows, or no column could be named in them.
    if shape or not table.learnable_columns:
        return ColumnChoice()
    chats = [each for each in table.learnable_columns if each.holds_chats]
    if chats:
        return ColumnChoice({"messages_column": chats[0].name}, is_clear=len(chats) == 1)
    answers = (each.name for each in table.columns if each.is_named_answer)
    choices = {name for answer in answers for name in _choice_columns(table, answer)}
    rest = Table([{k: v for k, v in row.items() if k not in choices} for row in table.rows])
    return _choose_unnamed(rest if choices and len(rest.learnable_columns) > 1 else table)


def _choice_columns(table: Table, answer: str) -> set[str]:
    """Returns the columns of this answer's choices, which the reader adds to the prompt itself."""
    found = (choices_in(row, answer) for row in table.rows[:COMPARED_ROWS_MAX])
    return {name for choices in found if choices for name in choices.columns}


def _choose_for_files(files: list[FileSample]) -> ColumnChoice:
    sample = as_table(files, RowKind.OTHER)
    table = Table(sample.rows)
    if sample.has_header_line and table.lacks_header:
        return ColumnChoice()
    return _choose_by_rule(table, sample, {}, wants_pairs=False)


def _choose_for_recognized_columns(table: Table, shape: tuple[str, ...]) -> ColumnChoice:
    """Chooses for rows whose prompt and answer the reader recognizes by their column names.

    The only open question is whether further columns belong to the prompt.
    """
    prompt, answer = shape
    if not any(isinstance(row.get(prompt), str) for row in table.rows):
        return ColumnChoice()  # The prompt is a chat, which needs no further input.
    contexts = [name for name in CONTEXTS if table.examples.get(name) and name != prompt]
    inputs = [prompt, *contexts]
    unused = [
        each
        for each in table.columns
        if each.name not in (*inputs, answer, "history")
        and not (each.is_bookkeeping or is_a_note(each.name))
    ]
    choices = _choice_columns(table, answer)
    unused = [each for each in unused if each.name not in choices]
    further = _further_inputs(table, inputs, answer, unused, has_options=bool(choices))
    # The reader takes a column `user` for the prompt, but it may hold the names of people.
    prompt_holds_user_names = prompt == "user" and any(
        each.name == "user" and not each.is_prose for each in table.columns
    )
    if prompt_holds_user_names:
        texts = [each for each in unused if each.is_prose and not each.is_named_answer]
        messages = [each.name for each in texts if not table.repeats_others(each.name, shape)]
        further = messages or further
        inputs.remove(prompt)
    if not further:
        return ColumnChoice()
    inputs += further
    rejected = _present(REJECTED, table)
    keys = (
        preference_keys(inputs, answer, rejected[0])
        if rejected
        else completion_keys(inputs, answer)
    )
    return ColumnChoice(keys, is_clear=False)


def _further_inputs(
    table: Table,
    inputs: Sequence[str],
    answer: str,
    unused: Sequence[Column],
    *,
    has_options: bool = False,
) -> list[str]:
    """Returns the unused columns without which the prompt may be incomplete.

    A column qualifies if it is named like an input. A column with varied values also qualifies if
    it could tell equal prompts apart, or hold an option to which an answer such as "B" refers,
    unless the prompt already `has_options`.
    """
    num_prompts = len({tuple(str(row.get(name)) for name in inputs) for row in table.rows})
    prompts_repeat = 2 * num_prompts <= len(table.rows)
    num_keys = sum(bool(_OPTION_KEY.fullmatch(str(row.get(answer)))) for row in table.rows)
    answers_are_keys = 2 * num_keys > len(table.rows) and not has_options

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


def _complete_named(table: Table, named: Keys) -> ColumnChoice:
    """Finds the input for a named answer, or the answer for named inputs."""
    has_prompt = "prompt_column" in named
    has_answer = "completion_column" in named
    if has_prompt == has_answer:
        return ColumnChoice(named)
    rest = [each for each in table.learnable_columns if each.name not in names_in(named)]
    main = [each for each in rest if not each.is_named_like_metadata]
    # If the prompt is named, we look for a column like an answer, and otherwise for one unlike it.
    in_missing_role = [each for each in main if each.is_answer == has_prompt]
    fitting = in_missing_role or main or rest
    if not fitting:
        return ColumnChoice(named)
    name = fitting[0].name
    keys = named | {"completion_column": name} if has_prompt else _prompt_keys([name]) | named
    return ColumnChoice(keys, is_clear=len(fitting) == 1)


def _choose_unnamed(table: Table) -> ColumnChoice:
    """Finds the input and the answer where the reader recognizes at most a column `text`.

    The prompt is the column that is named like one, or else the longest. The choice of an answer is
    clear if only one column could be it, and a name or its repeating classes support that.
    """
    prompt = _likeliest_prompt(table.learnable_columns)
    others = [each for each in table.learnable_columns if each is not prompt]
    if prompt.name == "text" and not any(each.is_named_answer for each in others):
        has_documents = prompt.length >= DOCUMENT_CHARACTERS and len(table.columns) > 2
        if has_documents or all(each.is_named_like_metadata for each in others):
            return _choose_plain_text(table, prompt, has_documents=has_documents)
    if not others:
        is_clear = len(table.columns) == 1 and not prompt.is_answer
        return ColumnChoice({"text_column": prompt.name}, is_clear)
    possible_answers = [
        each for each in others if not (each.is_named_like_metadata and each.repeats)
    ]
    answer = _likeliest_answer(possible_answers or others)
    is_named = answer.is_named_answer or prompt.is_named_prompt
    is_class = answer.is_answer and answer.num_distinct < prompt.num_distinct
    is_only_answer = possible_answers == [answer] and answer.name not in CONTEXTS
    is_clear = is_only_answer and (is_named or is_class) and not prompt.is_named_answer
    has_hint = any(each.is_answer or each.is_named_prompt for each in table.learnable_columns)
    if not is_clear and not has_hint:  # The column that comes first is taken for the prompt.
        prompt, answer = sorted((prompt, answer), key=table.columns.index)
    keys = completion_keys([prompt.name], answer.name)
    objects = [each for each in table.columns if each.holds_objects and not each.may_be_learnt]
    rivals = [each for each in objects if not (each.is_bookkeeping or each.is_named_like_metadata)]
    # A column of objects may hold the answer, if nothing speaks for this one but that it is text.
    return ColumnChoice(keys, is_clear and (answer.is_answer or not rivals))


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
    keys = completion_keys([text.name], _likeliest_answer(answers).name)
    return ColumnChoice(keys, is_clear=False)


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


def _likeliest_prompt(columns: Sequence[Column]) -> Column:
    return min(columns, key=lambda each: (each.is_named_answer, not each.is_named_prompt))


def _likeliest_answer(columns: Sequence[Column]) -> Column:
    def rank(column: Column) -> tuple[bool, ...]:
        name = column.name
        return (
            not column.is_named_answer,
            "answer" not in name,
            name in PASSAGES,
            not column.is_answer,
        )

    return min(columns, key=rank)


def _choose_pairs(table: Table, named: Keys) -> ColumnChoice:
    """Finds the two sides of preference pairs, and their prompt."""
    inputs = names_under("prompt_column", named)
    chosen = names_under("chosen_column", named) or _present(CHOSEN, table)
    rejected = names_under("rejected_column", named) or _present(REJECTED, table)
    rest = [
        each
        for each in table.columns
        if each.name not in (*inputs, *chosen, *rejected)
        and each.may_be_learnt
        and not (is_a_note(each.name) or (each.is_named_like_metadata and each.repeats))
    ]
    if not (chosen and rejected):
        guess = _guessed_sides(rest, inputs, chosen, rejected) or ColumnChoice(named)
        if named.keys() & _SIDE_KEYS:
            return guess
        return replace(guess, refusal=_varying_winner_refusal(table, guess.keys))
    sides = (chosen[0], rejected[0])
    # No prompt column need be found if it is named, or if the sides are chats that hold the prompt.
    if inputs or _USER_MESSAGE.search(str(table.rows[0].get(sides[0]))):
        return ColumnChoice(preference_keys(inputs, *sides) if named else {})
    return _choose_pair_prompt(table, named, sides, rest)


def _choose_pair_prompt(
    table: Table, named: Keys, sides: tuple[str, str], rest: list[Column]
) -> ColumnChoice:
    """Finds the prompt of pairs among the columns `rest`, unless the `sides` begin with it.

    The choice is clear if that column is named like a prompt and needs no further input, or if it
    is the only column left and holds varied prose that the sides do not begin with.
    """
    begin_alike = _begin_alike(table, *sides)
    prompts = [each for each in rest if each.is_named_prompt]
    if not (prompts or (begin_alike and named)):  # Naming only the sides implies no prompt column.
        texts = [
            each
            for each in rest
            if each.is_prose or not (begin_alike or each.repeats or each.is_numeric)
        ]
        prompts = [each for each in texts if not table.repeats_others(each.name, sides)]
    if not prompts:
        return ColumnChoice(preference_keys([], *sides) if named else {})
    prompt = min(prompts, key=lambda each: (each.repeats, -each.length))
    unused = [each for each in rest if each is not prompt]
    further = _further_inputs(table, [prompt.name], sides[0], unused)
    is_alone = prompt.is_prose and not (unused or prompt.repeats or begin_alike)
    is_clear = (prompt.is_named_prompt and not further) or is_alone
    return ColumnChoice(preference_keys([prompt.name, *further], *sides), is_clear)


def _varying_winner_refusal(table: Table, guess: Keys) -> str:
    """Returns a refusal if a column says for each row which of the guessed sides is better."""
    worse = names_under("rejected_column", guess)
    # A column that is named as the worse one is the worse one in every row.
    if not worse or worse[0] in REJECTED or WORSE_WORD.search(worse[0]):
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


def _guessed_sides(
    rest: list[Column], inputs: list[str], chosen: list[str], rejected: list[str]
) -> ColumnChoice | None:
    """Guesses that the last columns hold the unnamed sides of a pair, and the first its prompt.

    Returns None if there are too few columns.
    """
    num_missing = sum(not names for names in (chosen, rejected))
    texts = [each for each in rest if each.is_prose or each.is_named_prompt]
    columns = texts or rest
    possible_answers = [each.name for each in columns if not each.is_named_prompt]
    answers = possible_answers[-num_missing:]
    if len(answers) < num_missing:
        return None
    others = [each for each in columns if each.name not in answers]
    others.sort(key=lambda each: not each.is_named_prompt)
    if num_missing > 1:
        is_clear = False
    elif inputs:
        is_clear = not others
    else:
        is_named = all(each.is_named_answer for each in columns if each.name in answers)
        is_clear = is_named and len(others) == 1
    # The earlier column is taken for the better one, unless its name says otherwise.
    answers.sort(key=lambda name: bool(WORSE_WORD.search(name)))
    better = chosen[0] if chosen else answers[0]
    worse = rejected[-1] if rejected else answers[-1]
    prompts = inputs or [each.name for each in others[:1]]
    return ColumnChoice(preference_keys(prompts, better, worse), is_clear)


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
