"""The site has every page of the manual, and all that their links lead to."""

from pathlib import Path

from docs.website import ROOT, UNSEARCHED, navigated_pages, stage


def staged(folder: Path, files: dict[str, str]) -> dict[str, str]:
    """Returns the files of the site whose only page is `man/a.md`."""
    root, pages = folder.resolve() / "repository", folder / "pages"
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    stage(root, [Path("man/a.md")], pages)
    return {str(p.relative_to(pages)): p.read_text() for p in pages.rglob("*") if p.is_file()}


def test_the_navigation_has_every_page_of_the_manual_once() -> None:
    manual = sorted(page.relative_to(ROOT) for page in ROOT.glob("docs/**/*.md"))
    assert sorted(page for page in navigated_pages() if page.parts[0] == "docs") == manual


def test_a_linked_source_file_becomes_a_page_that_is_not_searched(tmp_path: Path) -> None:
    code = "'''\n```\n[a](other.py)\n'''"
    files = {"man/a.md": "[code](../src/b.py)", "src/b.py": code, "src/other.py": ""}
    assert staged(tmp_path, files) == {
        "man/a.md": "[code](../src/b.py.md)",
        "src/b.py.md": f"{UNSEARCHED}# `src/b.py`\n\n````py\n{code}\n````\n",
    }


def test_links_are_followed_through_pages_and_folders_to_images(tmp_path: Path) -> None:
    files = {
        "man/a.md": "[b](../b.md#top)",
        "b.md": "[a](man/a.md) [all](results/)",
        "results/c.md": '<img src="d.svg">',
        "results/d.svg": "<svg/>",
    }
    site = staged(tmp_path, files)
    assert site.keys() == {*files, "results/README.md"}
    assert site["man/a.md"] == files["man/a.md"]
    assert site["b.md"].endswith("[all](results/README.md)")
    assert site["results/d.svg"] == "<svg/>"


def test_a_bar_loses_its_backslash_only_in_the_code_of_a_table(tmp_path: Path) -> None:
    site = staged(tmp_path, {"man/a.md": "| `a\\|b` | c\\|d |\n\n`e\\|f`"})
    assert site == {"man/a.md": "| `a|b` | c\\|d |\n\n`e\\|f`"}


def test_other_links_stay_as_they_are(tmp_path: Path) -> None:
    (tmp_path / "outside.py").touch()
    text = "[a](missing.py) [b](../../outside.py) [c](https://example.org) [d](#top)\n"
    text += "```\n[e](b.py)\n```\n"
    assert staged(tmp_path, {"man/a.md": text, "man/b.py": ""}) == {"man/a.md": text}
