import torch
from rollout_builders import small_model

from p2pdiloco.rollout.cache import Rows
from p2pdiloco.rollout.packed import Segment, forward, in_pass_order, prepare


def test_packed_sequences_have_the_logits_of_plain_ones() -> None:
    model = small_model()
    expected = [model(input_ids=torch.tensor([list(range(n))])).logits[0] for n in (50, 9, 20)]
    prepare(model)
    rows = Rows(model)
    rows.resize(4, 64)
    forward(model, [Segment(3, 0, range(12))], rows, [])
    segments = [Segment(0, 0, range(50)), Segment(1, 0, range(9)), Segment(3, 12, range(12, 20))]
    ordered = in_pass_order(segments)
    assert [s.row for s in ordered] == [1, 3, 0]
    logits_TV = forward(model, ordered, rows, range(67))
    torch.testing.assert_close(logits_TV[:9], expected[1], atol=2e-5, rtol=0)
    torch.testing.assert_close(logits_TV[9:17], expected[2][12:], atol=2e-5, rtol=0)
    torch.testing.assert_close(logits_TV[17:], expected[0], atol=2e-5, rtol=0)
