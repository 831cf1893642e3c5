"""The soak's report finds each kind of failure, and excuses growth in the first half."""

import pytest

from benchmarks.node.soak_report import Sample, Usage, report, summarize


def sample(minute: int, fault: str) -> Sample:
    usage = Usage(
        kind="daemon",
        pid=2 if fault == "restart" and minute > 80 else 1,
        memory_bytes=10**6 * (500 + (minute if fault == "memory" else min(minute, 45))),
        descriptors=30 + (minute // 4 if fault == "descriptors" else minute % 3),
        cpu_s=minute,
    )
    return Sample(
        at_s=60 * minute,
        name="ann",
        stays=True,
        has_crashed=fault == "crash",
        merges=min(minute, 60) if fault == "standstill" else minute,
        written_bytes=minute * 10**6 * (35 if fault == "writes" else 34),
        processes=[usage],
    )


@pytest.mark.parametrize(
    ("fault", "verdict"),
    [
        ("none", "All criteria are met."),
        ("memory", "not flat."),
        ("descriptors", "not flat."),
        ("restart", "not flat."),
        ("crash", "has crashed."),
        ("standstill", "no merge in the last quarter."),
        ("writes", "more than its budget."),
    ],
)
def test_the_verdict_names_the_fault(fault: str, verdict: str) -> None:
    assert report(summarize([sample(minute, fault) for minute in range(91)])).endswith(verdict)
