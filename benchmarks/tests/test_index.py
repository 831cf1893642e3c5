"""The index of the benchmarks is complete, and the modules and results that it names exist."""

import re

from benchmarks.harness.reporting import REPOSITORY, RESULTS

INDEX = (REPOSITORY / "benchmarks" / "README.md").read_text()
SOURCES = {
    ".".join(path.relative_to(REPOSITORY).with_suffix("").parts): path.read_text()
    for path in REPOSITORY.glob("benchmarks/**/*.py")
    if not path.match("tests/*")
}


def modules_named(text: str) -> set[str]:
    return set(re.findall(r'(?:-m |[`"])(benchmarks(?:\.\w+)+)', text))


def test_the_index_lists_every_runnable_module() -> None:
    runnable = {name for name, source in SOURCES.items() if '__name__ == "__main__"' in source}
    assert runnable and not runnable - modules_named(INDEX)


def test_commands_name_modules_that_exist() -> None:
    reports = [path.read_text() for path in RESULTS.glob("*.md")]
    existing = {name.removesuffix(".__main__") for name in SOURCES}
    assert not modules_named("\n".join([INDEX, *SOURCES.values(), *reports])) - existing


def test_the_index_links_to_results_that_exist() -> None:
    for name in re.findall(r"\]\(results/(.*?)\)", INDEX):
        assert (RESULTS / name).exists(), name
