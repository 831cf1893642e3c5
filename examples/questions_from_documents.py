"""Turns documents into questions and answers, from which a model learns their facts.

    python examples/questions_from_documents.py notes/*.md --model qwen3:8b --out questions.jsonl
    p2pdiloco train --model HuggingFaceTB/SmolLM2-135M-Instruct --data questions.jsonl

A local model writes several questions for each sentence, through an OpenAI-compatible address,
which by default is Ollama's. The answer is the sentence itself, because a small model would garble
the facts. The script needs only Python's standard library. See docs/how-to/documents.md.
"""

import argparse
import json
import re
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path

OLLAMA = "http://127.0.0.1:11434/v1"
TEMPERATURE = 0.9
"""High enough that the questions for one sentence differ."""
QUESTION_TOKENS_MAX = 48
TIMEOUT_S = 600
"""The first request also loads the model."""
WORDS_MIN = 4
"""A shorter sentence, such as a heading, holds no fact that could be asked for."""

REQUEST = "Write a question that this answers: {}"
SHOWN = (
    ("The river Aune flows through Marston.", "Which river flows through Marston?"),
    ("The Corvin 40 pump weighs 12 kg.", "How heavy is the Corvin 40 pump?"),
)
"""Two sentences with their questions, which show the model what is wanted."""


def sentences_of(document: str) -> Iterator[str]:
    """Yields the sentences and list items of a plain text or of Markdown, without headings."""
    text = re.sub(r"^#.*", "", document, flags=re.MULTILINE)
    for block in re.split(r"\n\s*\n|^\s*[-*] ", text, flags=re.MULTILINE):
        for sentence in re.split(r"(?<=[.!?])\s+(?=[^a-z])", " ".join(block.split())):
            if len(sentence.split()) >= WORDS_MIN:
                yield sentence


def chat_for(sentence: str) -> list[dict[str, str]]:
    """Returns the chat whose next message is a question about the sentence."""
    chat = [{"role": "system", "content": "Be brief."}]
    for shown, question in SHOWN:
        chat.append({"role": "user", "content": REQUEST.format(shown)})
        chat.append({"role": "assistant", "content": question})
    return [*chat, {"role": "user", "content": REQUEST.format(sentence)}]


def question_in(reply: str) -> str | None:
    """Returns the reply's first line up to its question mark, or None if it asks nothing."""
    question, mark, _ = reply.strip().partition("\n")[0].partition("?")
    return question + mark if mark else None


def ask(url: str, model: str, sentence: str, seed: int) -> str:
    """Returns the model's reply to `chat_for`."""
    body = {
        "model": model,
        "messages": chat_for(sentence),
        "temperature": TEMPERATURE,
        "max_tokens": QUESTION_TOKENS_MAX,
        "reasoning_effort": "none",
        "seed": seed,
    }
    request = urllib.request.Request(
        f"{url.rstrip('/')}/chat/completions",
        json.dumps(body).encode(),
        {"Content-Type": "application/json"},
    )
    with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
        return json.load(response)["choices"][0]["message"]["content"] or ""


def write_questions(sentences: list[str], arguments: argparse.Namespace) -> int:
    """Writes a row for each question as soon as it is there, and returns the number of rows."""
    num_rows = 0
    with arguments.out.open("x", encoding="utf-8") as out:
        for number, sentence in enumerate(sentences, 1):
            seeds = range(arguments.questions)
            replies = [ask(arguments.url, arguments.model, sentence, seed) for seed in seeds]
            for question in filter(None, map(question_in, replies)):
                row = {"question": question, "answer": sentence}
                print(json.dumps(row, ensure_ascii=False), file=out, flush=True)
                num_rows += 1
            print(f"sentence {number} of {len(sentences)}", file=sys.stderr)
    return num_rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("documents", nargs="+", type=Path, help="text or Markdown files in UTF-8")
    parser.add_argument("--model", required=True, help="the model that writes the questions")
    parser.add_argument("--url", default=OLLAMA, help="its address (default: %(default)s)")
    parser.add_argument("--questions", type=int, default=4, help="per sentence (default: 4)")
    parser.add_argument("--out", type=Path, default=Path("questions.jsonl"), help="a new file")
    arguments = parser.parse_args()
    try:
        documents = [path.read_text(encoding="utf-8-sig") for path in arguments.documents]
        sentences = [each for document in documents for each in sentences_of(document)]
        if not sentences:
            sys.exit("the documents have no sentences")
        ask(arguments.url, arguments.model, sentences[0], seed=0)  # Fail before a file is made.
        num_rows = write_questions(sentences, arguments)
    except (OSError, UnicodeDecodeError) as error:
        sys.exit(f"{error}; check the files, and that {arguments.url} serves {arguments.model}")
    print(f"{arguments.out} has {num_rows} questions; read some of them before you train")


if __name__ == "__main__":
    main()
