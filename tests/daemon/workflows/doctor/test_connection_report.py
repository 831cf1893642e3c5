"""The report on the connection says how it went, and names nobody."""

from p2pdiloco_daemon.workflows.doctor.finding import Finding, Level
from p2pdiloco_daemon.workflows.doctor.public_reports import connection_report


def test_the_report_keeps_public_relays_and_drops_other_names_and_addresses() -> None:
    details = (
        "peer AbCd1234: relayed by relay.smith-family.example:8443",
        "peer EfGh5678: no path: dial tcp 203.0.113.7:8600 refused",
    )
    findings = [
        Finding("run", Level.OK, "secret-project; the node is stopped"),
        Finding("tunnel", Level.OK, "meets others at euc1-1.relay.n0.iroh.link"),
        Finding("tunnel", Level.WARNING, "no relay answers (home.example, 10.0.0.1:80)", "mend it"),
        Finding("tunnel", Level.OK, "set aside (home.example): connections fail"),
        Finding("paths", Level.OK, "0 direct, 1 relayed, 1 without a path", details=details),
    ]
    report = connection_report(findings)
    assert "euc1-1.relay.n0.iroh.link" in report and "1 relayed" in report
    assert "peer: relayed by a private relay" in report and "peer: no path" in report
    for private in ("secret", "smith", "home.example", "10.0.0.1", "203.0.113.7", "AbCd1234"):
        assert private not in report
