"""The owner's code in `benchmarks.rl.war`: a review whose requests do not depend on the answers.

Every trajectory earns the same reward, so the learners compute nothing and the policy never
changes.
"""


class Review:
    def reset(self, requests: list[str]) -> None:
        self._requests = list(requests)

    def step(self, answer: str) -> tuple[str | None, float, bool]:
        if not self._requests:
            return None, 0.0, True
        return self._requests.pop(0), 0.0, False
