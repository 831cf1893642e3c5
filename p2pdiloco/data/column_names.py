"""The names of columns, and the roles that they stand for or suggest.

All are compared with a name as `cells.column_name` gives it. `marks.py` has the names of marks.

The first three parts decide which columns are read where the spec names none. The last part only
helps `tables/` to choose the columns of a new run.
"""

import re
from enum import Flag, auto
from functools import lru_cache

from p2pdiloco.data.limits import NAMES_REMEMBERED
from p2pdiloco.data.marks import mark_meaning

UNNAMED = re.compile(r"unnamed_\d+")
"""The name of a column whose cell in the header is empty. It ends with the column's position."""

# The columns that the reader takes. Of each kind, it prefers the earlier ones.

REQUESTS = ("instruction", "prompt", "question", "query", "problem", "input")
PROMPTS = (*REQUESTS, "user")
_REPLIES = ("output", "completion", "response", "solution", "answer")
COMPLETIONS = (*_REPLIES, "assistant")
CONTEXTS = ("input", "context", "passage")
"""The columns that are appended to the prompt."""
_WORKS = ("story", "article", "document", "transcript")
PASSAGES = (*CONTEXTS, *_WORKS, "paragraph", "chunk", "content", "body", "abstract")
OPTIONS = ("choices", "options")
MESSAGES = ("messages", "conversations", "conversation", "contents")
SYSTEMS = ("system", "system_prompt", "system_message", "system_instruction", "systeminstruction")
TOOLS = ("tools", "functions")
CHOSEN = ("chosen", "chosen_response", "chosen_messages", "response_chosen", "preferred_output")
REJECTED = (*(name.replace("chosen", "rejected") for name in CHOSEN[:-1]), "non_preferred_output")
SPLIT_COLUMNS = ("split", "data_split", "dataset_split", "set", "subset", "partition", "is_test")
GROUP_ID = re.compile(r"(conv(ersation)?|chat|dialog(ue)?|thread|session|doc(ument)?|group)_?id")
CLASS_NAME = re.compile(
    r"(.*_)?(label|class|category|categories|intent|sentiment|emotion|target|tag)s?(_text|_name)?"
)
"""Matches the name of a column of classes, such as `label` or `intent_name`."""

# The further names that nested questions and answers have.

DIALOGUES = ("conversation", "conversations", "dialog", "dialogue", "turns")
QUESTIONS = ("q", "stem", "question_text", "question_stem")
ANSWERS = ("answers", "answer")
CAPTIONS = ("caption", "captions")
ANSWER_NAME = re.compile(
    r"((correct|gold|golden|long|reference)_)?answers?(_?(spans?|texts?|key))?"
)
SOLUTION_NAME = re.compile(r".*correct.*|gold.*|right.*|answer_?(index|idx|key)")
"""Matches a column that says which of several options is right."""
PASSAGE_NAME = re.compile(rf"({'|'.join(PASSAGES)}|ctx|doc)s?")
SUBJECT_NAME = re.compile(r"(.*_)?(text|content|description|summary|review)")
"""Matches what nested questions are about, if their row has neither a passage nor a picture."""

# What the words of any other name suggest. Parquet's columns of numbers are read only with a hint.


class Hint(Flag):
    """The kinds of values that a name suggests."""

    MEDIA = auto()
    CONTENT = auto()
    """A part of a prompt or of an answer."""
    TRAINING = auto()
    """How the row is learnt, as with `weight`."""
    JUDGEMENT = auto()
    """How good the row is, as with `rating`."""
    FAULT = auto()
    """A true value speaks against learning the row, as with `toxic`."""


_INPUTS = (
    rf"({'|'.join((*REQUESTS, *CONTEXTS))}|document|article|table|schema|evidence|choice|option"
    r"|text|content|message)s?|[a-e]"
)
"""The words for a part of a prompt. The letters are the options of a multiple choice."""
_CONTENT_WORD = re.compile(
    rf"{_INPUTS}|({'|'.join(_REPLIES)}|hint|conversation|tool|rationale|explanation|thought"
    r"|refusal)s?|user|assistant|system|history|reasoning|thinking|cot|chosen|rejected|kwargs"
)
_HINTING_WORDS = {
    Hint.MEDIA: re.compile(r"(image|img|picture|photo|video|audio|attachment)s?|(inline|file)data"),
    Hint.TRAINING: re.compile(r"train(ing|able)?|learn|loss|mask(s|ed)?|weights?|ignore|exclude"),
    Hint.JUDGEMENT: re.compile(
        r"(label|score|rating|reward|vote|preference)s?|quality|correct(ness)?|helpfulness|feedback"
        r"|verdict|rank|thumbs|good|valid|verified|approved|accepted|keep"
    ),
    Hint.FAULT: re.compile(
        r"not|masked|ignored?|skip(ped)?|excluded?|drop(ped)?|discard(ed)?|deleted|removed|rejected"
        r"|bad|wrong|incorrect|invalid|negative|toxic|unsafe|harmful|flagged|spam|duplicate|test"
        r"|impossible|unanswerable|truncated"
    ),
}
HARMLESS_NAME = re.compile(
    r"original_.*|(.*_)?(ids?|uuid|hash|source|title|license|signature)|eot|ipython|is_error"
    r"|redacted|parallel_tool_calls|tool_plan|custom_instruction|skip_prompt_formatting"
)
"""Matches a row's provenance, and the fields of known formats that mean nothing for training."""


@lru_cache(NAMES_REMEMBERED)
def hints_of(name: str) -> Hint:
    """Returns all that the words of a name suggest. For content, only the last word counts."""
    hints = Hint(0)
    if HARMLESS_NAME.fullmatch(name):
        return hints
    for hint, pattern in _HINTING_WORDS.items():
        if any(map(pattern.fullmatch, _words(name))):
            hints |= hint
    if _CONTENT_WORD.fullmatch(_last_word(name)):
        hints |= Hint.CONTENT
    if mark_meaning(name) is not None:
        hints |= Hint.TRAINING
    return hints


@lru_cache(NAMES_REMEMBERED)
def is_media(name: str) -> bool:
    return Hint.MEDIA in hints_of(name)


# The names from which the columns of a new run are guessed.

BOOKKEEPING_NAME = re.compile(
    r"(.*_)?(date|time|timestamp|at|url|path|count|length|tokens|license|crawl|dump|snapshot)"
    r"|id|meta(data)?|added|created|updated|modified|perplexity|language_score|unnamed:.*"
)
ORIGIN_NAME = re.compile(
    r"(.*_)?(id|source|title|file|filename|chapter|page|year|index|idx)|__index.*"
)
PROPERTY_NAME = re.compile(r"(.*_)?(author|lang|language|domain)")
OPTION_NAME = re.compile("[a-e]|.*(choice|option).*")
"""Matches a column that holds an option of a multiple-choice question."""
NUMBERED_OPTION_NAME = re.compile(r"(opt?|ans|answer|alternative|ending)_?[a-e\d]")
VERDICT_WORD = re.compile(
    r"(^|_)(winner|won|prefer\w*|better|best|choice|chosen|verdict|vote|label|score|rating|rank)"
)
"""Finds a word that suggests a judgement between two answers."""
WORSE_WORD = re.compile("bad|worse|wrong|incorrect|los[et]|negative|reject|dispreferred")
"""Finds a word that suggests the rejected side of a pair."""
_INPUT_WORD = re.compile(rf"{_INPUTS}|(sentence|paragraph|review|premise)s?")


def names_an_input(name: str) -> bool:
    """Returns whether a column is named like a part of a question.

    `option_a` is, but `num_options` and `answer_text` are not.
    """
    is_ruled_out = any(word in (*COMPLETIONS, "num", "n", "has", "is") for word in _words(name))
    if is_ruled_out or HARMLESS_NAME.fullmatch(name):
        return False
    return bool(_INPUT_WORD.fullmatch(_last_word(name)))


def names_an_answer(name: str) -> bool:
    """Returns whether a column is named like an answer or a class."""
    answers = (*COMPLETIONS, "summary", "translation", "reply", "target_text", "output_text")
    return name in answers or bool(CLASS_NAME.fullmatch(name))


def _words(name: str) -> list[str]:
    return re.findall("[a-z]+", name)


def _last_word(name: str) -> str:
    """Returns the last word of a name, which says what the column holds.

    For example, sql_context is a context, and context_length is not.
    """
    # Single letters are passed over, so that option_a is an option.
    return next((word for word in reversed(_words(name)) if len(word) > 1), name)
