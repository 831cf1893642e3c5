import pytest

from p2pdiloco.errors import UserError
from p2pdiloco.spec import RunSpec, SyncSpec
from p2pdiloco_daemon.member.node_options import NodeOptions
from p2pdiloco_daemon.member.option_checks import require_suitable
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.training.compute_options import ComputeOptions

CALIBRATED = SyncSpec(pacing="calibrated", slack_steps=4)


def require(target_s: float, sync: SyncSpec = CALIBRATED, *, serve: bool = True) -> None:
    options = NodeOptions(
        flags=JoinOptions(pacing_target=target_s), compute=ComputeOptions(serve=serve)
    )
    require_suitable(options, RunSpec(name="run", sync=sync))


@pytest.mark.parametrize("target_s", [0.0, -1.0, float("nan"), float("inf")])
def test_a_target_is_a_positive_time(target_s: float) -> None:
    with pytest.raises(UserError, match="seconds above 0"):
        require(target_s)


def test_a_target_that_would_have_no_effect_is_refused() -> None:
    require(0.1)
    with pytest.raises(UserError, match="add --serve"):
        require(0.1, serve=False)
    with pytest.raises(UserError, match='has "fixed"'):
        require(0.1, SyncSpec())
