"""Keeps a curve, such as the training loss, in bounded memory for the page's charts."""

from p2pdiloco_daemon.status.view import CURVE_POINTS_MAX, CurvePoint


class Curve:
    """A curve of at most `CURVE_POINTS_MAX` points, which halves its resolution when it is full.

    Each point is a step, and the mean of the values that were added since the previous point. A
    point at step 0 is never averaged with others.
    """

    def __init__(self) -> None:
        self._start: list[CurvePoint] = []
        """The point at step 0, or nothing."""
        self._points: list[CurvePoint] = []
        self._width = 1
        """The number of values that are averaged into one point."""
        self._bucket: list[float] = []
        """The values of the point that is not complete yet."""
        self._step = 0

    def add(self, step: int, value: float) -> None:
        """Adds a value. A point takes the step of the last value in its mean.

        If `step` is lower than the previous one, as after a rollback, the points from that step on
        are discarded.
        """
        if step < self._step:
            self._points = [point for point in self._points if point[0] < step]
            self._bucket.clear()
            self._step = step
        if step == 0 and not (self._points or self._bucket):
            self._start = [(0, value)]
            return
        self._step = step
        self._bucket.append(value)
        if len(self._bucket) < self._width:
            return
        self._points.append((step, sum(self._bucket) / len(self._bucket)))
        self._bucket.clear()
        # The point at step 0 takes two places, so that the others stay even and can be paired.
        if len(self._points) == CURVE_POINTS_MAX - 2 * len(self._start):
            self._halve()

    def points(self) -> tuple[CurvePoint, ...]:
        """Returns all points. The last one may still be collecting values."""
        if not self._bucket:
            return (*self._start, *self._points)
        return (*self._start, *self._points, (self._step, sum(self._bucket) / len(self._bucket)))

    def _halve(self) -> None:
        pairs = zip(self._points[::2], self._points[1::2], strict=True)
        self._points = [(second[0], (first[1] + second[1]) / 2) for first, second in pairs]
        self._width *= 2
