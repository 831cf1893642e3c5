from p2pdiloco_daemon.attach.daemons import WARNINGS_MAX, OwnDaemon


def test_a_daemon_names_its_error_and_each_kind_of_warning_once() -> None:
    daemon = OwnDaemon(["join", "--prot", "1"])
    while (reason := daemon.why_ended()) is None:
        daemon._reader.join()
    assert "unrecognized arguments: --prot" in reason and "join_options" in reason
    for number in range(3):
        daemon._take(f"10:00:0{number} INFO fragment {number} merged")
        daemon._take(f"10:00:0{number} WARNING Cannot use /d/{number}.merge: No space left")
    assert daemon.take_warnings() == ["Cannot use /d/0.merge: No space left"]
    for length in range(2 * WARNINGS_MAX):
        daemon._take(f"10:00:09 WARNING {'x' * length}")
    assert len(daemon.take_warnings()) == WARNINGS_MAX - 1
