"""The names of columns, and the roles that they stand for or suggest.

All are compared with a name as `cells.column_name` gives it. The module has three parts, each under
a comment. The first two decide which columns are read where the spec names none. The last only
helps `tables/` to choose the columns of a new run.

Columns that say whether a row is learnt, such as `weight`, are called marks. `marks.py` has those.
"""

import re
from collections.abc import Collection
from functools import lru_cache

from p2pdiloco.data.limits import NAMES_REMEMBERED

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
FLAG_PREFIX = "is_"
"""Begins the name of a column that says yes or no to one split, such as `is_test`."""
METADATA = ("meta", "metadata", "info", "extra_info")
"""The columns whose fields count as columns for splits and marks, as in `metadata.split`."""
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

_MEDIA_WORD = re.compile(r"(image|img|picture|photo|video|audio|attachment)s?|(inline|file)data")
_PROVENANCE = re.compile(r"original_.*|(.*_)?(ids?|uuid|hash|source|title|license|signature)")


@lru_cache(NAMES_REMEMBERED)
def is_media(name: str) -> bool:
    """Returns whether a column is named like pictures or recordings, unlike `image_id`."""
    return any(map(_MEDIA_WORD.fullmatch, _words(name))) and not _PROVENANCE.fullmatch(name)


# The names from which the columns of a new run are guessed.

ANSWER_COLUMN = "model_answer"
PLACE_COLUMN = "found_at"
"""The columns that `eval --wrong` adds. With several models, a suffix names each one's answers."""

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
_INPUT_WORD = re.compile(
    rf"({'|'.join((*REQUESTS, *PASSAGES))}|table|schema|evidence|choice|option|text|message"
    r"|sentence|review|premise)s?|[a-e]"
)
"""Matches a word for a part of a prompt. The letters are the options of a multiple choice."""


def added_by_eval(names: Collection[str]) -> set[str]:
    """Returns the columns that `eval --wrong` has added, if it has written this table."""
    answers = {name for name in names if name.startswith(ANSWER_COLUMN)}
    return answers | {PLACE_COLUMN} if answers and PLACE_COLUMN in names else set()


def names_an_input(name: str) -> bool:
    """Returns whether a column is named like a part of a question.

    `option_a` is, but `num_options` and `answer_text` are not.
    """
    is_ruled_out = any(word in (*COMPLETIONS, "num", "n", "has", "is") for word in _words(name))
    if is_ruled_out or _PROVENANCE.fullmatch(name):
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
