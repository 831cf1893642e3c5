"""The settings that decide how fast a trainer of TRL is, and the search for the best of them."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

ATTENTIONS = ("sdpa", "eager")
PADDED, PADDING_FREE, GROUPED = "padded", "padding-free", "grouped by length"
PADDINGS = (GROUPED, PADDING_FREE, PADDED)


@dataclass(frozen=True, slots=True)
class TrlSetting:
    """A batch, a kind of attention, and a way to put examples of unequal length into the batch."""

    batch_size: int
    attention: str
    padding: str

    def __str__(self) -> str:
        return f"batch {self.batch_size}, {self.attention}, {self.padding}"

    def options(self) -> dict[str, object]:
        """Returns keys of `SFTConfig` and `DPOConfig`. Attention is a setting of the model."""
        return {
            "per_device_train_batch_size": self.batch_size,
            "padding_free": self.padding == PADDING_FREE,
            "train_sampling_strategy": "group_by_length" if self.padding == GROUPED else "random",
            "activation_checkpointing": False,
            "pad_to_multiple_of": None,  # with sdpa, the default pads each row to 128 tokens
            "max_length": None,
        }


@dataclass(frozen=True, slots=True)
class Candidates:
    """The values to try. The search starts with the first of each."""

    batch_sizes: Sequence[int]
    attentions: Sequence[str] = ATTENTIONS
    paddings: Sequence[str] = PADDINGS

    @property
    def first(self) -> TrlSetting:
        return TrlSetting(self.batch_sizes[0], self.attentions[0], self.paddings[0])

    def screen(self, cost_of: Callable[[TrlSetting], float]) -> dict[TrlSetting, float]:
        """Varies attention, padding and batch in turn, each time from the cheapest setting so far.
        Returns the costs of those that it has tried, the lowest first."""
        costs: dict[TrlSetting, float] = {}

        def cheapest(settings: Sequence[TrlSetting]) -> TrlSetting:
            costs.update({each: cost_of(each) for each in settings if each not in costs})
            return min(settings, key=costs.__getitem__)

        best = cheapest([replace(self.first, attention=each) for each in self.attentions])
        best = cheapest([replace(best, padding=each) for each in self.paddings])
        cheapest([replace(best, batch_size=each) for each in self.batch_sizes])
        return dict(sorted(costs.items(), key=lambda item: item[1]))
