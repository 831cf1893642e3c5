"""`DraftOptions`, the parsed form of what the options of `new` or `train` say about a run."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Any, Literal, Self

from p2pdiloco.spec import Preset
from p2pdiloco.spec.task import task_traits
from p2pdiloco_daemon.owner.drafting.settings import COLUMN_KEYS, settings_in
from p2pdiloco_daemon.training.rollout_backends import VLLM

END_KEYS = ("end.tokens", "end.epochs")
"""The spec keys that `--end-tokens` and `--epochs` stand for."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DraftOptions:
    """The values of the flags that describe a run. Paths are as the owner typed them."""

    model: str | None = None
    base: str | None = None
    """A folder that is known to hold the base of the adapter `model`, for `train --from`."""
    preset: Preset | None = None
    adapter: Literal["lora", "none"] | None = None
    task: str | None = None
    data: tuple[str, ...] = ()
    eval_data: tuple[str, ...] = ()
    max_tokens: int | None = None
    own_data: bool = False
    code: str | None = None
    prompts: str | None = None
    end_tokens: int | None = None
    epochs: float | None = None
    needs_text_model: bool = field(default=False, compare=False)
    """Whether `train` has `--gguf`, `--ollama` or `--rollouts`, which take no pictures."""
    expects_friends: bool = field(default=False, compare=False)
    """Whether `train` expects friends, because of `--invite` or `--wait-for`."""
    has_deadline: bool = field(default=False, compare=False)
    """Whether `train` has `--until`, which ends any run."""
    loads_in_4bit: bool | None = field(default=None, compare=False)
    """Whether the node of `train` would hold the base in 4 bits, if its options say so."""
    settings: Mapping[str, Any] = field(default_factory=dict)
    """The keys of the spec that `--set` and the flags of `settings.py` set, as `table.key`."""

    @classmethod
    def parsed(cls, values: Mapping[str, Any]) -> Self:
        """Reads the values of a parser. Raises UserError for flags that contradict each other."""
        settings = settings_in(values)
        # Gossip does not count members by invite, so it cannot wait for one that is unused.
        is_gossip = settings.get("sync.strategy") in ("gossip", "factored")
        awaits_invites = bool(values.get("invite")) and not is_gossip
        return cls(
            model=values["model"],
            preset=values["preset"],
            adapter=values["adapter"],
            task=values["task"],
            data=tuple(values["data"]),
            eval_data=tuple(values["eval_data"]),
            max_tokens=values["max_tokens"],
            own_data=values["own_data"],
            code=values["code"],
            prompts=values["prompts"],
            end_tokens=values["end_tokens"],
            epochs=values["epochs"],
            needs_text_model=any(values.get(name) for name in ("gguf", "ollama", "rollouts")),
            expects_friends=awaits_invites or (values.get("wait_for") or 0) > 1,
            has_deadline=values.get("until") is not None,
            loads_in_4bit=_loads_in_4bit(values),
            settings=MappingProxyType(settings),
        )

    @property
    def describes_a_run(self) -> bool:
        """Whether an option says what to train, and not only how or for how long."""
        return replace(self, end_tokens=None, epochs=None, settings={}) != DraftOptions()

    @property
    def is_rl(self) -> bool:
        return bool(task_traits(self.task).rolls_out or self.code or self.prompts)

    @property
    def columns(self) -> dict[str, Any]:
        """The settings that name columns of the data."""
        return {key: self.settings[key] for key in COLUMN_KEYS if key in self.settings}

    @property
    def tuning(self) -> dict[str, Any]:
        """The settings, and the keys that `--end-tokens` and `--epochs` stand for."""
        ends = zip(END_KEYS, (self.end_tokens, self.epochs), strict=True)
        return {**self.settings, **{key: value for key, value in ends if value}}

    @property
    def allows_default_end(self) -> bool:
        """False for own data without expected friends: the run could end before they come."""
        return self.expects_friends or not self.own_data

    @property
    def names_an_end(self) -> bool:
        """Whether a flag or `--set` says when the run ends."""
        return any(key in self.tuning for key in END_KEYS)


def _loads_in_4bit(values: Mapping[str, Any]) -> bool | None:
    """Returns what `--precision` says about the base, or else what vLLM needs."""
    precision = values.get("precision")
    if precision not in (None, "auto"):
        return bool(precision == "4bit")
    return False if values.get("rollout_backend") == VLLM else None
