"""A person runs a real node from its page, in a real browser."""

from contextlib import ExitStack
from pathlib import Path

import pytest
from browser import opened, required_browser
from playwright.sync_api import expect

from benchmarks.harness.daemons import LEAVE_S, BootstrapProcess, NodeProcess, wait_until
from tests.integration.commands.test_train import command, started

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.exhaustive]

NOTE_ALARMS = """() => {
  window.alarms = [];
  const banner = document.getElementById("lost");
  new MutationObserver(() => banner.hidden || alarms.push(banner.textContent))
    .observe(banner, { attributes: true });
}"""


def test_a_node_is_limited_paused_resumed_and_sent_away_without_an_alarm(tmp_path: Path) -> None:
    with ExitStack() as stack:
        browser = stack.enter_context(required_browser())
        first = BootstrapProcess(tmp_path)
        stack.callback(first.end)
        node = NodeProcess(tmp_path / "node", first.invite, options=["--name", "kitchen"])
        stack.callback(node.end)
        page = stack.enter_context(opened(browser, node.page_with_token))
        page.evaluate(NOTE_ALARMS)
        state = page.locator("#state")
        expect(state).to_have_text("Training alone")
        expect(page.locator("#members bdi")).to_have_text("kitchen")

        page.locator("summary").click()
        page.get_by_label("Upload", exact=True).fill("50 mbit")
        page.get_by_role("button", name="Save limits").click()
        expect(page.locator("#limits-sum")).to_contain_text("upload 50Mbit/s")

        page.get_by_role("button", name="Pause 2 hours").click()
        expect(page.locator("#sentence")).to_contain_text("Paused until")
        page.get_by_label("Memory").fill("6")
        expect(page.locator("#headline")).to_be_hidden()
        wait_until("the learner is gone", lambda: node.learner() is None)
        page.get_by_role("button", name="Resume", exact=True).click()
        expect(state).to_have_text("Training alone")
        expect(page.get_by_label("Memory")).to_have_value("6")
        assert node.get()["control"]["limits"]["upload"] == "50Mbit/s"

        page.get_by_role("button", name="Leave the run").click()
        expect(page.get_by_role("dialog")).to_contain_text(str(node.directory))
        page.get_by_role("button", name="Leave", exact=True).click()
        expect(state).to_have_text("Left")
        assert node.process.wait(LEAVE_S) == 0
        assert page.evaluate("alarms") == []


def test_the_owner_pauses_and_limits_the_machine_from_the_runs_page(tmp_path: Path) -> None:
    with ExitStack() as stack:
        browser = stack.enter_context(required_browser())
        owner = started(stack, tmp_path, "owner", command(tmp_path, "--epochs", "100000"))
        owner.until("merges", lambda status: (status["completion"] or {}).get("tokens_merged"))
        page = stack.enter_context(opened(browser, owner.page_with_token))
        learners = page.locator("#members-sum")
        expect(learners).to_have_text("1 member")
        expect(page.get_by_role("button", name="Leave the run")).to_be_hidden()

        page.get_by_role("button", name="Pause 2 hours").click()
        expect(page.locator("#own-pause")).to_contain_text("Paused until")
        expect(learners).to_have_text("0 members")
        assert owner.get()["state"] == "following", "only the learner is paused"

        page.locator("summary", has_text="Limits").click()
        page.get_by_label("Upload", exact=True).fill("fast")
        page.get_by_role("button", name="Save limits").click()
        expect(page.locator("#upload-error")).to_contain_text("fast")

        page.get_by_role("button", name="Resume", exact=True).click()
        expect(page.locator("#own-pause")).to_be_hidden()
        expect(learners).to_have_text("1 member")
