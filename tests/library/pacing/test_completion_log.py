import pytest

from p2pdiloco.pacing.completions import IDLE_S, REQUESTS_MAX, CompletionLog


def never(_start: float, _end: float) -> bool:
    return False


def answer(log: CompletionLog, start: float, end: float, tokens: int, prompt: int = 0) -> None:
    log.asked(1, start)
    log.progressed(1, tokens, end)
    log.finished(1, prompt, end)


def test_answers_of_any_length_have_one_latency_at_one_speed() -> None:
    log = CompletionLog()
    answer(log, 0.0, 0.2, tokens=2)
    answer(log, 1.0, 51.0, tokens=500)
    answer(log, 60.0, 70.1, tokens=1, prompt=1600)
    served = log.since_last(71.0, 71.0, never)
    assert served and served.per_token
    assert [a.latency_s for a in served.answers] == pytest.approx([0.1] * 3)


def test_the_target_is_twice_the_median_without_a_merge_unless_it_is_set() -> None:
    log = CompletionLog()
    for start, took_s in enumerate((0.1, 0.2, 0.3, 0.9, 0.9, 0.9, 0.9)):
        answer(log, start, start + took_s, tokens=1)
    derived = log.since_last(7.0, 7.0, lambda start, _end: start >= 3)
    chosen = log.since_last(8.0, 1.0, never, target_s=0.05)
    assert derived and derived.target_s == pytest.approx(0.4)
    assert [a.syncing for a in derived.answers] == [False] * 3 + [True] * 4
    assert chosen and chosen.target_s == 0.05 and not chosen.answers


def test_requests_are_load_as_soon_as_they_arrive() -> None:
    log = CompletionLog()
    answer(log, 0.0, 0.1, tokens=1)
    log.since_last(9.0, 9.0, never)
    for number in range(6):
        log.asked(number, 9.5)
    served = log.since_last(10.0, 1.0, never)
    assert served and (served.rate, served.load) == (6.0, 2.0)


def test_a_node_serves_from_its_first_answer_until_it_has_long_been_idle() -> None:
    log = CompletionLog()
    assert log.since_last(1.0, 1.0, never) is None
    answer(log, 1.0, 2.0, tokens=0)
    assert log.since_last(IDLE_S, 1.0, never)
    assert log.since_last(IDLE_S + 3, 1.0, never) is None


def test_requests_that_never_finish_are_forgotten() -> None:
    log = CompletionLog()
    for number in range(REQUESTS_MAX + 1):
        log.asked(number, 0.0)
    log.finished(0, 1, 1.0)
    assert log.since_last(1.0, 1.0, never) is None
