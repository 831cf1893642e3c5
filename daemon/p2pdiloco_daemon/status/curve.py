"""A curve in bounded memory, which halves its resolution when full."""

from p2pdiloco_daemon.status.view import CURVE_POINTS_MAX, CurvePoint


class Curve:
    """At most `CURVE_POINTS_MAX` points (step, mean of the values added since the point before).
    One at step 0 stays as it is."""

    def __init__(self) -> None:
        self._start: list[CurvePoint] = []
        self._points: list[CurvePoint] = []
        self._width = 1
        self._bucket: list[float] = []
        self._step = 0

    def add(self, step: int, value: float) -> None:
        """A point carries the last step of those it averages. A step before the last one, as after
        a rollback, replaces the points from there on."""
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
        if len(self._points) == CURVE_POINTS_MAX - 2 * len(self._start):  # an even number
            self._halve()

    def points(self) -> tuple[CurvePoint, ...]:
        """Returns all points. The last one's bucket may still be filling."""
        if not self._bucket:
            return (*self._start, *self._points)
        return (*self._start, *self._points, (self._step, sum(self._bucket) / len(self._bucket)))

    def _halve(self) -> None:
        pairs = zip(self._points[::2], self._points[1::2], strict=True)
        self._points = [(second[0], (first[1] + second[1]) / 2) for first, second in pairs]
        self._width *= 2
