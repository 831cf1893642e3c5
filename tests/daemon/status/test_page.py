"""The page in a real browser: what it draws, and its buttons against the real controller."""

import asyncio
import re
import threading
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
from browser import opened, required_browser
from cases import exhaustive
from full_disk import FullDisk
from playwright.sync_api import Browser, Page, expect
from protocol_builders import B, C

from p2pdiloco.learn.member_result import MemberResult, Scores
from p2pdiloco.limits.settings import Machine
from p2pdiloco.protocol.end_stages import EndStage
from p2pdiloco.protocol.signed.orders import Finish, Revocation
from p2pdiloco.protocol.suspicion import Accusation
from p2pdiloco_daemon.limits.controller import Controller
from p2pdiloco_daemon.limits.record import ControlState, load_record
from p2pdiloco_daemon.status import view, whole_run
from p2pdiloco_daemon.status.app import build_app, serving_page
from p2pdiloco_daemon.status.diagnosis import diagnose
from p2pdiloco_daemon.status.results import result_rows
from p2pdiloco_daemon.system.processes.diagnostics import Death
from p2pdiloco_daemon.training.rl.openai.routes import Completions
from p2pdiloco_daemon.training.rl.worker.messages import Finished
from tests.daemon.status.test_diagnosis import facts_of
from tests.daemon.status.test_figures import EXTENDED, MARKUP, rows
from tests.daemon.status.test_view import status
from tests.daemon.training.reporting.test_run_status import Reported, bootstrap_peer
from tests.daemon.training.rl.openai.test_routes import Worker, part

TOKEN = "0123456789abcdef" * 2
PHONE = {"viewport": {"width": 360, "height": 740}, "has_touch": True}


class Served:
    """A node's page and controller, in a thread of their own, with the status that a test gives."""

    def __init__(self, directory: Path, shown: view.Status) -> None:
        self.directory, self.shown, self.url = directory, shown, ""
        self.num_reads = 0
        self.goes_on = False
        self.completions = Completions()
        self.control = Controller(directory, ControlState(), Machine(16 << 30, 8))
        self.loop = asyncio.new_event_loop()
        self._port = 0
        self._page = AsyncExitStack()

    def read(self) -> view.Status:
        self.num_reads += 1
        shown = replace(self.shown, uptime_s=self.num_reads, directory=str(self.directory))
        return shown if shown.overview else self.control.shown(shown)

    def start(self) -> None:
        app = build_app(
            self.read,
            TOKEN,
            act=self.control.act,
            complete=self.completions.handle,
            goes_on=lambda: self.goes_on,
            event_interval_s=0.3,
        )
        bare = self._run(self._page.enter_async_context(serving_page(app, self._port)))
        self.url = f"{bare}?token={TOKEN}"
        self._port = int(bare.rstrip("/").rpartition(":")[2])

    def stop(self) -> None:
        self._run(self._page.aclose())

    def ask(self, action: str, **fields: str) -> None:
        """As a command in a terminal would."""
        self._run(self.control.act(action, fields))

    def _run(self, work):
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(timeout=60)


@contextmanager
def serving(directory: Path, shown: view.Status) -> Iterator[Served]:
    node = Served(directory, shown)
    thread = threading.Thread(target=node.loop.run_forever)
    thread.start()
    try:
        node.start()
        yield node
    finally:
        node.stop()
        node._run(node.loop.shutdown_default_executor())
        node.loop.call_soon_threadsafe(node.loop.stop)
        thread.join()
        node.loop.close()


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with required_browser() as browser:
        yield browser


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Served]:
    with serving(tmp_path, status()) as node:
        yield node


@pytest.fixture
def page(browser: Browser, node: Served) -> Iterator[Page]:
    with opened(browser, node.url, **PHONE) as page:
        yield page


def button(page: Page, name: str):
    return page.get_by_role("button", name=name, exact=True)


def shows(page: Page, node: Served, shown: view.Status) -> str:
    """The document, once it has drawn this status."""
    node.shown = replace(shown, app_version=f"v{node.num_reads}")
    expect(page.locator("#versions")).to_contain_text(f"{node.shown.app_version},")
    return page.content()


@pytest.mark.exhaustive
def test_it_shows_each_members_path_and_the_tunnel(page: Page, node: Served) -> None:
    ways = {
        "ann": ("direct", "direct, by tunnel"),
        "bob": ("relayed", "relayed by euc1-1.relay.n0.iroh.link"),
        "cyd": ("none", f"no path: none of its addresses answers, and the tunnel fails ({MARKUP})"),
    }
    paths = [view.Path(peer=peer, kind=kind, words=words) for peer, (kind, words) in ways.items()]
    network = view.Network(tunnel="meets others at euc1-1.relay.n0.iroh.link", paths=paths)
    members = [view.Member(peer=peer, name=peer) for peer in ways]
    html = shows(page, node, replace(status(), members=members, network=network))
    for peer, (_, words) in ways.items():
        expect(page.locator(f"#members li[title={peer}]")).to_contain_text(words)
    assert "meets others at euc1-1" in html


@pytest.mark.exhaustive
def test_it_shows_each_workers_share_of_the_tokens(page: Page, node: Served) -> None:
    worker = view.DispatchedWorker(peer="ann", turns=0, tokens=0, cached_share=None, failures=0)
    workers = [
        replace(worker, turns=30, tokens=600, token_share=0.6, cached_share=0.8),
        replace(worker, peer="bob", turns=20, tokens=400, token_share=0.4),
        replace(worker, peer="cyd", token_share=0.0),
    ]
    rows = page.locator("#dispatched .soft")
    shows(page, node, replace(status(), dispatching=view.Dispatching(step=3, workers=workers)))
    expect(rows).to_have_text([re.compile(f"^{n} % of all tokens · ") for n in (60.0, 40.0, 0)])
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    shows(page, node, replace(status(), dispatching=view.Dispatching(workers=[worker])))
    expect(rows).to_have_text(["0 turns, 0 tokens"])


@pytest.mark.exhaustive
def test_a_node_that_only_serves_shows_nothing_of_training(page: Page, node: Served) -> None:
    run = Reported(end_tokens=4000)
    run.order(Finish())
    run.node.state.end.stage = EndStage.FINISHED
    run.reporter.learner = None
    shows(page, node, run.reporter.status())
    expect(page.locator("#detail")).to_contain_text("It serves its model")
    expect(page.locator("#export")).to_contain_text("export the present model")
    expect(button(page, "Leave the run…")).to_be_visible()
    for part_of_training in ("#headline", "#chart-card", "#chat-card"):
        expect(page.locator(part_of_training)).to_be_hidden()
    shows(page, node, replace(run.reporter.status(), remaining=view.Remaining.EXPORT))
    expect(page.locator("#export")).to_be_hidden()


@pytest.mark.essential
def test_it_draws_each_kind_of_node_and_text_stays_text(page: Page, node: Served) -> None:
    html = shows(page, node, EXTENDED)
    assert "<dt>Skipped steps</dt><dd>1,234" in html
    assert all(f"<dt>{label}</dt>" in html for label in rows(EXTENDED))
    assert "<dd>&lt;b&gt;{step}&lt;/b&gt;</dd>" in html and MARKUP not in html
    assert '<dd class="written">&lt;b&gt;{step}&lt;/b&gt;</dd>' in html and "reward -1.5" in html
    assert "Load of the experts: 2 layers, 4 experts each; 2 idle." in html
    assert "Accuracy over steps of this machine, 2 points." in html
    expect(page.locator("#members bdi")).to_have_text(MARKUP)
    expect(page.get_by_role("progressbar", name="Fetching")).to_have_attribute("value", "25")

    death = Death(f"it ended; {MARKUP * 20}", "the learner process")
    told = diagnose(replace(facts_of("swarm", "full"), learner_death=death))
    html = shows(page, node, replace(status(), findings=told.findings))
    expect(page.locator("#state")).to_have_text("Disk full")
    expect(page.locator("#advice")).to_contain_text("Free some space on the disk of /node")
    expect(page.locator("#problems")).to_contain_text(MARKUP)
    assert page.evaluate("document.documentElement.scrollWidth") == PHONE["viewport"]["width"]

    run = bootstrap_peer(MARKUP)
    run.order(Revocation((C,)))
    run.node.state.faulty[B] = Accusation(MARKUP, proof="ab" * 32)
    html = shows(page, node, replace(run.reporter.status(), control=None))
    shown = ("merge record abab", "Revoke member cleo", "--via &lt;b&gt;", "<dt>Best model")
    assert all(text in html for text in shown)
    assert MARKUP not in html and "<dt>Learner</dt>" not in html
    expect(page.locator("#controls")).to_be_hidden()


@pytest.mark.exhaustive
def test_the_owner_sees_a_friend_who_is_stuck_before_any_heartbeat(
    page: Page, node: Served
) -> None:
    run = bootstrap_peer()
    stuck = whole_run.Account(
        peer="newcomer",
        name="",
        invite_name=MARKUP,
        last_seen_s=1,
        is_joining=True,
        stage="starting",
        obstacle="no room",
        advice="Use `--dir`.",
    )
    run.reporter.owner_view.accounts = lambda: [stuck]
    html = shows(page, node, replace(run.reporter.status(), control=None))
    expect(page.locator("#problems")).to_contain_text("is starting: no room.")
    expect(page.locator("#members li").first).to_contain_text("stuck")
    assert MARKUP not in html and "undefined" not in html


@pytest.mark.exhaustive
def test_a_command_in_advice_is_shown_as_code(page: Page, node: Served) -> None:
    told = diagnose(facts_of("swarm", "old_driver"))
    shows(page, node, replace(status(), findings=told.findings))
    expect(page.locator("#problems code")).to_have_text("--device cpu")
    expect(page.locator("#problems")).to_contain_text(
        "join with --device cpu to keep using the CPU"
    )


@pytest.mark.exhaustive
def test_a_node_that_waits_for_the_others_offers_to_train_alone(page: Page, node: Served) -> None:
    asked = threading.Event()
    node.control.on_resume = asked.set
    told = diagnose(facts_of("alone", "offline", "waits"))
    shows(page, node, replace(status(), state=told.state, findings=told.findings))
    expect(page.locator("#state")).to_have_text("Waiting for the others")
    with page.expect_response("**/api/resume?*"):
        button(page, "Train alone").tap()
    assert asked.is_set()
    shows(page, node, status())
    expect(button(page, "Train alone")).to_be_hidden()


def test_each_pause_button_pauses_and_resume_resumes(page: Page, node: Served) -> None:
    expect(button(page, "Resume")).to_be_hidden()
    for name, hours in (("Pause 1 hour", 1), ("Pause 2 hours", 2), ("Pause until I resume", None)):
        with page.expect_response("**/api/pause?*") as answer:
            button(page, name).tap()
        until = answer.value.json()["pause"]["until"]
        assert hours == (until and round((until - time.time()) / 3600))
        expect(page.locator("#sentence")).to_have_text(node.control.status.pause.sentence)
    page.get_by_label("Time at which the pause ends").fill("06:45")
    page.keyboard.press("Enter")
    expect(page.locator("#sentence")).to_contain_text("06:45")
    expect(page).to_have_title("Paused · birch")
    button(page, "Resume").press("Enter")
    expect(page.locator("#state")).to_have_text("Training")
    expect(button(page, "Pause 1 hour")).to_be_focused()
    assert node.control.status.pause is None


@pytest.mark.exhaustive
def test_a_paused_node_shows_its_tokens_once_it_has_any(page: Page, node: Served) -> None:
    tokens = view.TokenLedger(processed=900, merged=800, pending=100)
    node.shown = replace(node.shown, fragments=(), tokens=view.TokenLedger())
    node.ask("pause")
    expect(page.locator("#ledger-card")).to_be_hidden()
    node.shown = replace(node.shown, tokens=tokens)
    expect(page.locator("#ledger .merged")).to_be_visible()
    expect(page.locator("#ledger .merged")).to_contain_text("800")
    expect(page.locator("#rounds-card")).to_be_hidden()


def test_limits_are_typed_undisturbed_and_refused_beside_their_field(
    page: Page, node: Served
) -> None:
    upload, memory = page.get_by_label("Upload", exact=True), page.get_by_label("Memory")
    page.locator("summary").press("Enter")
    page.keyboard.press("Tab")
    page.keyboard.type("5mbt")
    page.keyboard.press("ArrowLeft")
    node.ask("limits", upload="9mbit", threads="3")
    expect(page.get_by_label("CPU threads")).to_have_value("3")
    page.keyboard.type("i")
    expect(upload).to_have_value("5mbit")

    memory.fill(MARKUP)
    upload.press("Enter")
    expect(memory).to_be_focused()
    expect(memory).to_have_accessible_description(re.compile(re.escape(MARKUP)))
    assert load_record(node.directory).limits.texts()["upload"] == "9Mbit/s"

    memory.fill("8 gb")
    page.get_by_label("CPU threads").fill("")
    page.get_by_label("Hours", exact=True).fill("00:00-23:59")
    page.get_by_label("Traffic", exact=True).fill("20GB/day")
    page.get_by_label("Disk writes").fill("0.5TB/day")
    page.get_by_label("Pause while on battery").check()
    button(page, "Save limits").tap()
    expect(page.locator("#limits-note")).to_have_text("Saved.")
    expect(memory).to_have_value("8GB")
    expect(page.locator("#memory-error")).to_be_empty()
    expect(page.locator("#traffic-used")).to_have_text("0 B used in this period.")
    assert load_record(node.directory).limits.texts() == {
        "upload": "5Mbit/s",
        "memory": "8GB",
        "threads": None,
        "hours": "00:00-23:59",
        "traffic": "20GB/day",
        "writes": "500GB/day",
        "on_battery": "no",
    }
    assert page.evaluate("document.documentElement.scrollWidth") == PHONE["viewport"]["width"]


def test_leave_asks_first_and_the_end_is_no_alarm(page: Page, node: Served) -> None:
    button(page, "Leave the run…").press("Enter")
    expect(page.get_by_role("dialog")).to_contain_text(str(node.directory))
    page.keyboard.press("Enter")  # on Stay
    expect(page.get_by_role("dialog")).to_be_hidden()
    assert not node.control.has_left
    button(page, "Leave the run…").tap()
    with page.expect_response("**/api/leave?*"):
        button(page, "Leave").tap()
    assert node.control.has_left
    node.stop()
    expect(page.locator("#sentence")).to_have_text("This node has left the run.")
    expect(page.locator("#lost")).to_be_hidden()
    node.start()
    expect(button(page, "Pause 1 hour")).to_be_visible()


@pytest.mark.exhaustive
def test_a_restart_is_ridden_over_and_a_loss_is_told(browser: Browser, node: Served) -> None:
    with opened(browser, node.url) as page:
        page.clock.install()
        page.reload()
        expect(page.locator("#live")).to_have_text("live")
        node.goes_on = True
        node.stop()
        page.wait_for_event("requestfailed")
        page.clock.run_for(5000)
        expect(page.locator("#live")).to_have_text("reconnecting")
        expect(page.locator("#lost")).to_be_hidden()
        page.clock.run_for(20_000)
        expect(page.locator("#lost")).to_contain_text("The connection to the node is lost.")
        button(page, "Pause 1 hour").click()
        expect(page.locator("#control-error")).to_contain_text("The node did not answer.")
        node.start()
        expect(page.locator("#lost")).to_be_hidden()
        expect(page.locator("#control-error")).to_be_empty()


@pytest.mark.exhaustive
def test_a_limit_that_a_full_disk_refuses_is_not_called_saved(
    page: Page, monkeypatch: pytest.MonkeyPatch
) -> None:
    FullDisk(monkeypatch).is_full = True
    page.locator("summary").click()
    page.get_by_label("Upload", exact=True).fill("5mbit")
    button(page, "Save limits").tap()
    expect(page.locator("#limits-note")).to_have_text("In force, but the disk has not taken it.")
    expect(page.locator("#problems")).to_contain_text("No space left")


@pytest.mark.exhaustive
def test_the_owner_of_an_rl_run_sees_each_reward_under_its_name(page: Page, node: Served) -> None:
    curves = {f"rewards/{MARKUP}": [(0, 0.25), (1, 0.5)], "completions/cut": [(0, 1.0), (1, 0.75)]}
    owner = bootstrap_peer().reporter.status()
    node.shown = replace(owner, learning=view.Learning(reward=0.5, curves=curves))
    names = page.locator("#rewards .legend span")
    expect(names).to_have_text(
        ["Held-out reward", "\N{EN DASH}", MARKUP, "0.5", "Answers cut off", "75 %"]
    )
    expect(page.locator("#rewards path")).to_have_count(2)


def test_the_owner_sees_each_members_result_as_text(page: Page, node: Served) -> None:
    running = replace(bootstrap_peer().reporter.status(), control=None)
    after = Scores(loss=3, accuracy=0.5)
    worse = MemberResult(model=1, before=Scores(loss=2), after=after, num_examples=30)
    rows = result_rows({MARKUP: worse, "ben": "has not shared a result"}, "exact match")
    assert MARKUP not in shows(page, node, replace(running, results=rows))
    expect(page.locator("#own-results tr")).to_contain_text(["2.000 → 3.000", "Has not shared"])
    expect(page.locator("#own-results-warnings")).to_contain_text("its loss has risen")


def test_the_bare_address_shows_the_progress_and_how_to_open_the_rest(
    browser: Browser, node: Served
) -> None:
    node.shown = replace(node.shown, events=[view.Event(seconds_ago=1, text="a quoted row")])
    bare = node.url.partition("?")[0]
    with opened(browser, node.url) as page:
        page.reload()
        expect(page.locator("#events")).to_contain_text("a quoted row")
        expect(page.locator("#controls")).to_be_visible()
        expect(page.locator("#locked")).to_be_hidden()
        assert not page.context.cookies(), "they would go to every port"
        for url, is_wrong in (bare, False), (f"{bare}?token=stale", True):
            page.goto(url)
            expect(page.locator("#locked")).to_be_visible()
            expect(page.locator("#wrong-token")).to_be_visible(visible=is_wrong)
            expect(page.locator("#headline")).to_be_visible()
            expect(page.locator("#controls")).to_be_hidden()
            assert "a quoted row" not in page.content()


@pytest.mark.exhaustive
def test_the_general_chats_are_shown_as_text_with_their_warning(page: Page, node: Served) -> None:
    answers = (whole_run.Answer(text, is_cut=False) for text in ("base", "last", MARKUP))
    sample = whole_run.Sample("Why?", *answers)
    general = whole_run.GeneralResult(sample=sample, words="general chats", warning="it forgot")
    running = replace(bootstrap_peer().reporter.status(), control=None)
    assert MARKUP not in shows(page, node, replace(running, general=general))
    expect(page.locator("#samples dd")).to_have_text(["Why?", "base", MARKUP, "last"])
    expect(page.locator("#result-warnings")).to_have_text("It forgot.")


@pytest.mark.exhaustive
@pytest.mark.parametrize(("earlier", "model"), [(None, "final"), ("one was better", "best")])
def test_the_export_command_names_the_model_that_it_writes(
    page: Page, node: Served, earlier: str | None, model: str
) -> None:
    running = replace(bootstrap_peer().reporter.status(), control=None)
    done = replace(running.completion, export_command="p2pdiloco export", is_final=True)
    overview = whole_run.Overview(evaluation=whole_run.Evaluation(earlier_model=earlier))
    shows(page, node, replace(running, completion=done, overview=overview))
    expect(page.locator("#export-words")).to_have_text(f"Export the {model} model with")
    saved = whole_run.SavedModel(folder="/models/a", hints=["try it: p2pdiloco sample /models/a"])
    shows(
        page, node, replace(running, completion=done, overview=replace(overview, saved_model=saved))
    )
    expect(page.locator("#export")).to_have_text("The model is in /models/a")
    expect(page.locator("#model-hints")).to_have_text("Try it: p2pdiloco sample /models/a")


@pytest.mark.exhaustive
def test_a_members_finished_page_has_the_owners_result_or_says_how_to_get_it(
    page: Page, node: Served
) -> None:
    running = Reported(end_tokens=4000).reporter.status()
    done = replace(running.completion, export_command="p2pdiloco export", is_final=True)
    step = whole_run.OllamaStep(command="ollama run sums", is_automatic=True)
    finished = replace(running, completion=done, ollama=step)
    for unfinished in (
        replace(running, ollama=step),
        replace(finished, remaining=view.Remaining.OWNERS_RESULT),
    ):
        shows(page, node, unfinished)
        expect(page.locator("#ollama:visible, #no-result:visible")).to_have_count(0)
    shows(page, node, finished)
    expect(page.locator("#no-result")).to_be_visible()
    expect(page.locator("#ollama")).to_contain_text("is in Ollama, chat with it: ollama run sums")

    result = whole_run.ResultSummary(measure=MARKUP, before=3, after=2, earlier_model=MARKUP)
    assert MARKUP not in shows(page, node, replace(finished, result=result))
    expect(page.locator("#no-result")).to_be_hidden()
    expect(page.locator("#headline")).to_contain_text(f"After training2.000{MARKUP}")
    expect(page.locator("#result-loss")).to_contain_text(MARKUP)
    expect(page.locator("#export-words")).to_have_text("Export the best model with")


@pytest.mark.exhaustive
def test_the_owner_sees_the_answers_side_by_side_as_text(page: Page, node: Served) -> None:
    running = replace(bootstrap_peer().reporter.status(), control=None)
    shows(page, node, running)
    expect(page.locator("#result-card")).to_be_hidden()
    answers = whole_run.Answer(f"{MARKUP}\x1b\u202e", is_cut=True), whole_run.Answer("4", False)
    scores = whole_run.Evaluation(
        comparison="held-out loss: 3 before, 2 after", samples=[whole_run.Sample(MARKUP, *answers)]
    )
    html = shows(page, node, replace(running, overview=whole_run.Overview(evaluation=scores)))
    expect(page.locator("#result-loss")).to_have_text("Held-out loss: 3 before, 2 after.")
    texts = page.locator("#samples dd")
    expect(texts).to_have_text([MARKUP, f"{MARKUP}\\u001b\\u202e", "4"])
    assert MARKUP not in html and page.locator("#samples .tag").count() == 1
    assert texts.nth(1).bounding_box()["y"] < texts.nth(2).bounding_box()["y"]
    page.set_viewport_size({"width": 1200, "height": 800})
    assert texts.nth(1).bounding_box()["x"] < texts.nth(2).bounding_box()["x"]


@pytest.mark.parametrize(("invite", "shown"), [("bob", "bob"), exhaustive("default", "kitchen")])
def test_the_owner_sees_a_member_under_its_invites_name(
    page: Page, node: Served, invite: str, shown: str
) -> None:
    peer, member = "12D3KooW3fKq9xZa", status()
    account = whole_run.Account(peer=peer, name="kitchen", invite_name=invite)
    first = replace(
        member,
        control=None,
        overview=whole_run.Overview(accounts=[account], num_accounts=1),
        members=[view.Member(peer=peer, name="kitchen", invite_name=invite)],
        rounds=[replace(member.rounds[0], contributors=[peer])],
        events=[view.Event(seconds_ago=1, text="2 merged by 3fKq9xZa")],
    )
    shows(page, node, first)
    expect(page.locator("#members bdi, #accounts bdi")).to_have_text([shown, shown])
    expect(page.locator("#rounds")).to_contain_text(f"from \u2068{shown}\u2069 (3fKq9xZa)")
    assert ("bob" in page.locator("#events").inner_text()) == (invite == "bob")


def test_an_owner_who_trains_sees_her_training_and_one_held_out_loss(
    page: Page, node: Served
) -> None:
    reporter = bootstrap_peer(losses=((0, 5), (500, 3), (1000, 1.5))).reporter
    html = shows(page, node, reporter.status())
    expect(page.locator("#state")).to_have_text("Training")
    assert "held out 2.500, training, on this machine 1.500" in html
    assert html.count("<dt>Held-out loss</dt>") == 1
    expect(page.locator("#headline")).not_to_contain_text("Training loss")
    assert page.locator("#chart path.training").get_attribute("d").count("L") == 2
    shows(page, node, bootstrap_peer().reporter.status())
    expect(page.locator("#state")).to_have_text("Hosting")


@pytest.mark.exhaustive
def test_a_page_without_an_evaluation_says_what_it_waits_for(page: Page, node: Served) -> None:
    words, why = "fits into its share of the training time", "#chart-why"
    member = replace(status(), learning=None, loss_curve=[(1, 5.0)], held_out_per_token_curve=())
    first = bootstrap_peer().reporter.status()

    def owner(**evaluation: object) -> view.Status:
        overview = replace(first.overview, evaluation=whole_run.Evaluation(**evaluation))
        return replace(first, overview=overview)

    for waiting in (member, owner(scorer="The learner scores.")):
        shows(page, node, waiting)
        expect(page.locator(why)).to_contain_text(words)
    scored = replace(member, held_out_per_token_curve=[(1, 5.0)])
    for other in (scored, owner(), owner(scorer="The learner scores.", curve=[(0, 5.0)])):
        shows(page, node, other)
        expect(page.locator(why)).not_to_contain_text(words)
    expect(page.locator(why)).not_to_contain_text("of the sample")
    shows(page, node, owner(curve=[(0, 5.0)], curve_sample_share=0.25))
    expect(page.locator(why)).to_contain_text("measured on 25 % of the sample")
    shows(page, node, owner(curve=[(0, 5.0)], loss=1.0, curve_num_examples=4, num_examples=16))
    expect(page.locator(why)).to_contain_text("on 4 examples, and the final result on 16.")
    expect(page.locator("body")).to_contain_text("tokens, on 16 examples")


def say(page: Page, text: str) -> None:
    expect(button(page, "Send")).to_be_enabled()
    page.get_by_label("Your text").fill(text)
    page.keyboard.press("Enter")


def test_the_chat_box_keeps_answers_as_text_with_their_versions(page: Page, node: Served) -> None:
    worker = Worker(part(MARKUP, 1, 2), part("!", 3, version=5), Finished(1, "stop", 2))
    node.completions.rollouts = worker
    served = view.Rollouts(state=view.RolloutState.SERVING, policy_version=5)
    shows(
        page,
        node,
        replace(status(), run=replace(status().run, generates_text=True), rollouts=served),
    )
    expect(page.locator("#chat-sum")).to_have_text("version 5")
    say(page, MARKUP)
    expect(page.locator("#chat-log dd")).to_have_text([MARKUP, f"{MARKUP}!"])
    expect(page.locator("#chat-log dd *")).to_have_count(0)
    expect(page.locator("#chat-log small")).to_have_text("v4\N{EN DASH}5")
    expect(page.locator("#chat-note")).to_have_text("3 tokens")
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


@pytest.mark.exhaustive
def test_the_owners_chat_box_says_why_it_is_off(page: Page, node: Served) -> None:
    def show(owner: view.Status, **fields: object) -> None:
        shows(page, node, replace(owner, run=replace(owner.run, generates_text=True), **fields))

    following = bootstrap_peer().reporter.status()
    training = bootstrap_peer(losses=((0, 5.0),)).reporter.status()
    show(following)
    expect(page.locator("#chat-card")).to_be_hidden()
    show(training)
    expect(page.locator("#chat-off")).to_contain_text("p2pdiloco train --serve")
    show(training, state=view.NodeState.FINISHED)
    expect(page.locator("#chat-off")).to_contain_text("p2pdiloco train --serve --stay")
    show(training, rollouts=view.Rollouts())
    expect(page.locator("#chat-why")).to_contain_text("is starting")
    node.ask("pause")
    show(following, control=node.control.status)
    expect(page.locator("#chat-why")).to_contain_text("while this machine is paused")
    expect(page.locator("#chat-send")).to_be_disabled()


@pytest.mark.exhaustive
def test_an_accuracy_has_the_name_that_its_task_gives_it(page: Page, node: Served) -> None:
    run = replace(status().run, accuracy_name="exact match", scored_on="training-set")
    assert "<dt>Training-set exact match here</dt>" in shows(page, node, replace(status(), run=run))
    expect(page.locator("#accuracy-title")).to_have_text("Training-set exact match")


@pytest.mark.exhaustive
def test_the_page_says_once_whom_the_machine_follows(page: Page, node: Served) -> None:
    running = replace(Reported().reporter.status(), follows=f"It follows {MARKUP}.")
    assert MARKUP not in shows(page, node, running)
    expect(page.locator("#follows")).to_have_text(running.follows)

    shows(page, node, replace(running, sentence=f"Waiting. {running.follows}"))
    expect(page.locator("#follows")).to_be_hidden()
