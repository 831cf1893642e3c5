"""Gives an export the spec and the run files of an old directory, without changing it."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.upgrade.old_spec import OldSpec, todays_form
from p2pdiloco_daemon.upgrade.run_files import upgrade_run_files


@contextmanager
def in_todays_form(old: OldSpec, stored: RunFiles) -> Iterator[tuple[RunSpec, RunFiles]]:
    """Yields the run's spec and its files, of which those that need no change are links."""
    with TemporaryDirectory(prefix="p2pdiloco-") as folder:
        files = RunFiles.in_directory(Path(folder))
        files.root.mkdir()
        values = upgrade_run_files(old.values, stored.root, files.root, for_training=False)
        _link_missing(stored.root, files.root)
        yield todays_form(values), files


def _link_missing(source: Path, target: Path) -> None:
    for path in source.glob("*"):
        link = target / path.name
        if link.is_dir():
            _link_missing(path, link)
        elif not link.exists():
            link.symlink_to(path)
