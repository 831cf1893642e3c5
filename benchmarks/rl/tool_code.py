"""The owner's code in `benchmarks.rl.war`: a tool that answers every call with source code.

Any answer counts as a call, and its text selects the result, so the trajectories of a group differ.
The run's limit of turns ends a trajectory. All earn the same reward, so the policy never changes.
"""

import zlib


class Reader:
    def reset(self, results: list[str]) -> None:
        self._results = list(results)

    def step(self, answer: str) -> tuple[list[dict[str, str]], float, bool]:
        index = zlib.crc32(answer.encode()) % len(self._results)
        return [{"role": "tool", "content": self._results.pop(index)}], 0.0, False
