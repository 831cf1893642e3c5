"""The child that downloads the rest of one file from the Hugging Face hub.

It uses the hub client's session, with its endpoint, token and proxies, but not `hf_hub_download`,
which cannot resume after a kill and writes outside the node's directory.
"""

from collections.abc import Callable
from pathlib import Path

from huggingface_hub import get_session, hf_hub_url
from huggingface_hub.utils import build_hf_headers  # type: ignore[attr-defined]

from p2pdiloco.data.records import Progress
from p2pdiloco.errors import NetworkError
from p2pdiloco_daemon.provision.child_calls import (
    DOWNLOAD,
    ByteCount,
    DownloadRequest,
    batched_progress,
)
from p2pdiloco_daemon.system.processes.call import serve


def download(url: str, partial: Path, num_bytes: int, progress: Progress) -> None:
    """Appends to `partial`, never beyond `num_bytes`. The daemon enforces the deadlines."""
    with partial.open("ab") as file:
        wanted = {"Range": f"bytes={file.tell()}-", "Accept-Encoding": "identity"}
        with get_session().stream(
            "GET", url, headers=build_hf_headers() | wanted, follow_redirects=True, timeout=None
        ) as response:
            if response.status_code not in (200, 206):
                raise NetworkError(f"HTTP {response.status_code}")
            offset = file.tell() if response.status_code == 206 else 0
            for piece in response.iter_bytes():
                if offset + len(piece) > num_bytes:
                    raise NetworkError("its file is larger than the run's")
                file.write(piece[file.tell() - offset :])  # a mirror may ignore the range
                offset += len(piece)
                progress(offset, num_bytes)
        if offset < num_bytes:
            raise NetworkError("its file is smaller than the run's")


def _work(request: DownloadRequest, report: Callable[[ByteCount], None]) -> None:
    with batched_progress(report) as progress:
        try:
            url = hf_hub_url(request.hub.repository, request.name, revision=request.hub.revision)
            download(url, request.partial, request.num_bytes, progress)
        except Exception as error:  # whichever HTTP library the hub client uses
            raise NetworkError(str(error) or type(error).__name__) from error


if __name__ == "__main__":
    serve(DOWNLOAD, _work)
