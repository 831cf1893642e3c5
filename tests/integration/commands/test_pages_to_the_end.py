"""The owner and a friend keep their tabs open, from the start until their commands have exited."""

import re
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest
from browser import opened, required_browser
from playwright.sync_api import Page, expect

from benchmarks.harness.daemons import PATIENCE_S, NodeProcess, PagedDaemon, wait_until
from benchmarks.harness.launchers import Executed
from p2pdiloco_bootstrap.membership.invite import PREFIX
from p2pdiloco_daemon.cli.main import main
from tests.integration.commands.test_train import command

pytestmark = [pytest.mark.loopback, pytest.mark.slow]

TYPED = Executed(is_supervised=False)
OUR_WORDS = re.compile(r"bootstrap peer|following|fragment|synchronizer", re.IGNORECASE)
NOTE_THE_TOP = """() => {
  window.tops = new Set();
  const note = () => tops.add(document.getElementById("hero").innerText);
  new MutationObserver(note).observe(document.getElementById("hero"),
    { subtree: true, childList: true, characterData: true });
  note();
}"""


class Run(NamedTuple):
    owner: PagedDaemon
    anna: NodeProcess
    owners_tab: Page
    annas_tab: Page

    def finish(self) -> None:
        assert main(["finish", "--dir", self.owner.get()["directory"]]) == 0


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    """A run in which both have trained, and whose tabs were opened before that."""
    words = command(tmp_path, "--invite", "Anna", "--wait-for", "2", "--epochs", "100000")
    with ExitStack() as stack:
        browser = stack.enter_context(required_browser())

        def tab_of(daemon: PagedDaemon) -> Page:
            tab = stack.enter_context(opened(browser, daemon.page_with_token))
            tab.evaluate(NOTE_THE_TOP)
            return tab

        owner = PagedDaemon(tmp_path / "owner", words, launcher=TYPED)
        stack.callback(owner.end)
        owners_tab = tab_of(owner)
        anna = NodeProcess(tmp_path / "anna", owner.line_starting(PREFIX), launcher=TYPED)
        stack.callback(anna.end)
        annas_tab = tab_of(anna)
        for tab in (owners_tab, annas_tab):
            expect(tab.locator("#sentence")).to_have_text("Training with 1 other member.")
        anna.until("merges", lambda status: status["tokens"]["merged"])
        yield Run(owner, anna, owners_tab, annas_tab)


def test_both_tabs_end_with_one_result_and_the_next_step(run: Run, tmp_path: Path) -> None:
    tabs = run.owners_tab, run.annas_tab
    expect(run.annas_tab.locator("#headline")).not_to_contain_text("loss")

    run.finish()
    for daemon in (run.owner, run.anna):
        assert daemon.process.wait(PATIENCE_S) == 0, daemon.words()
        assert not OUR_WORDS.search(daemon.words()), daemon.words()
        assert " WARN " not in daemon.words()
    for tab in tabs:
        expect(tab.locator("#live")).to_have_text("stopped")
        expect(tab.locator("#state")).to_have_text("Finished")
        expect(tab.locator("#lost")).to_be_hidden()
        expect(tab.locator("#controls")).to_be_hidden()
        assert not OUR_WORDS.search("\n".join(tab.evaluate("[...tops]")))

    result = run.owners_tab.locator("#result-loss").inner_text()
    assert "before training" in result and "forgetting" in result
    expect(run.annas_tab.locator("#result-loss")).to_have_text(result)
    owners, annas = (tab.locator("#headline > div").all_inner_texts()[:3] for tab in tabs)
    assert owners == annas and annas[1].startswith("After training")
    general_sample = run.owners_tab.locator("#samples dl").last.text_content()
    assert run.annas_tab.locator("#samples dl").all_text_contents() == [general_sample]

    expect(run.annas_tab.locator("#no-result")).to_be_hidden()
    expect(run.annas_tab.locator("#ollama")).to_be_visible()
    to_ollama = run.annas_tab.locator("#ollama-command").inner_text()
    assert to_ollama.endswith("--ollama sums") and to_ollama in run.anna.words()
    expect(run.owners_tab.locator("#export")).to_have_text(f"The model is in {tmp_path}/sums-model")
    expect(run.owners_tab.locator("#model-hints")).to_contain_text("p2pdiloco sample")


@pytest.mark.exhaustive
def test_the_command_on_a_friends_finished_page_opens_a_chat_box(run: Run) -> None:
    run.finish()
    for daemon in (run.owner, run.anna):
        assert daemon.process.wait(PATIENCE_S) == 0, daemon.words()
    tab = run.annas_tab
    _, _, *options = tab.locator("#chat-command").inner_text().split()
    again = NodeProcess(run.anna.directory, port=run.anna.port, options=options)
    try:
        expect(tab.locator("#chat-send")).to_be_enabled()
        tab.get_by_label("Your text").fill("Hello")
        tab.keyboard.press("Enter")
        expect(tab.locator("#chat-note")).to_contain_text("token")
        expect(tab.locator("#result-loss")).to_contain_text("before training")
    finally:
        again.end()


@pytest.mark.exhaustive
def test_the_owners_tab_names_a_friend_who_was_killed(run: Run) -> None:
    run.anna.kill()
    expect(run.owners_tab.locator("#detail")).to_contain_text("Nothing arrives from Anna")
    expect(run.annas_tab.locator("#lost")).to_contain_text("The connection to the node is lost.")


@pytest.mark.exhaustive
def test_a_friend_who_resumes_after_the_end_keeps_her_curve_and_gets_a_hint(run: Run) -> None:
    first_point = run.anna.get()["loss_curve"][0]
    run.annas_tab.get_by_role("button", name="Pause until I resume").click()
    expect(run.annas_tab.locator("#state")).to_have_text("Paused")
    # The page says so at once, but until her node has left, it would still hear of the end.
    wait_until("Anna's node to leave", lambda: not run.anna.network_process())
    run.finish()
    assert run.owner.process.wait(PATIENCE_S) == 0, run.owner.words()

    run.annas_tab.get_by_role("button", name="Resume", exact=True).click()
    expect(run.annas_tab.locator("#sentence")).to_contain_text("The run may be over.")
    resumed = run.anna.until("her curve", lambda status: status["loss_curve"])
    assert resumed["loss_curve"][0][0] <= 2 * first_point[0] + 2
