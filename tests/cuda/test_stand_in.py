"""The rules by which the stand-in imitates a card agree with torch's own."""

from itertools import product

import pytest
import torch
from torch.backends.cuda import SDPAParams, can_use_flash_attention

from benchmarks.harness import stand_in_device


def test_it_allows_flash_attention_where_an_ampere_card_does(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(stand_in_device.LEDGER, "fuses_grouped_attention", True)
    types = (torch.float32, torch.bfloat16, torch.float16)
    masks = (None, torch.empty(8, 8, dtype=torch.bool, device="cuda"))
    for case in product(types, (32, 256, 512), (2, 4), masks, (False, True)):
        dtype, head_size, num_key_heads, mask, is_grouped = case
        query = torch.empty(1, 4, 8, head_size, dtype=dtype, device="cuda")
        key = query[:, :num_key_heads]
        call = SDPAParams(query, key, key, mask, 0.0, False, is_grouped)
        assert stand_in_device.can_use_flash(call) == can_use_flash_attention(call), case
