"""The learner of `benchmarks.links.learner`, at the low priority that a real one has."""

import sys

from benchmarks.links.learner import main
from p2pdiloco_daemon.system.kernel import work_in_background

if __name__ == "__main__":
    work_in_background()
    main(*map(int, sys.argv[1:]))
