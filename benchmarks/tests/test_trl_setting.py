"""The search for the fastest setting of TRL."""

from benchmarks.finetuning.trl_setting import PADDING_FREE, Candidates, TrlSetting


def test_a_screening_finds_the_best_of_each_choice_and_times_no_setting_twice() -> None:
    timed: list[TrlSetting] = []

    def cost_of(setting: TrlSetting) -> float:
        timed.append(setting)
        misses = (setting.attention != "eager") + (setting.padding != PADDING_FREE)
        return misses + 1 / setting.batch_size

    costs = Candidates((8, 16, 4)).screen(cost_of)
    assert next(iter(costs)) == TrlSetting(16, "eager", PADDING_FREE)
    assert len(timed) == len(costs) == 6
