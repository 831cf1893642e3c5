"""The child process that downloads the rest of one file from the Hugging Face hub.

It uses the hub client's session, with its endpoint, token and proxies. It avoids `hf_hub_download`,
which cannot resume after a kill, and writes outside the node's directory.
"""

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from email.utils import parsedate_to_datetime
from pathlib import Path

from huggingface_hub import get_session, hf_hub_url
from huggingface_hub.utils import (  # type: ignore[attr-defined]
    build_hf_headers,
    parse_ratelimit_headers,
)

from p2pdiloco.data.records import Progress
from p2pdiloco.errors import NetworkError
from p2pdiloco_daemon.member.provision.child_calls import (
    DOWNLOAD,
    ByteCount,
    DownloadRequest,
    Refusal,
    batched_progress,
)
from p2pdiloco_daemon.system.disk import is_disk_full
from p2pdiloco_daemon.system.processes.call import serve


def download(url: str, partial: Path, num_bytes: int, progress: Progress) -> Refusal | None:
    """Appends to `partial`, never beyond `num_bytes`. The daemon enforces the deadlines."""
    with partial.open("ab") as file:
        wanted = {"Range": f"bytes={file.tell()}-", "Accept-Encoding": "identity"}
        with get_session().stream(
            "GET", url, headers=build_hf_headers() | wanted, follow_redirects=True, timeout=None
        ) as response:
            status = response.status_code
            if status not in (200, 206):
                is_final = status < 500 and status not in (408, 429)
                return Refusal(f"HTTP {status}", status, retry_after_s(response.headers), is_final)
            offset = file.tell() if status == 206 else 0
            for piece in response.iter_bytes():
                if offset + len(piece) > num_bytes:
                    return Refusal("its file is larger than the run's", is_final=True)
                num_held = file.tell() - offset  # more than 0 if a mirror ignores the range
                file.write(piece[num_held:])
                offset += len(piece)
                progress(offset, num_bytes)
    is_short = offset < num_bytes  # a broken connection would have raised an error instead
    return Refusal("its file is smaller than the run's", is_final=True) if is_short else None


def retry_after_s(headers: Mapping[str, str]) -> float:
    """Returns the pause that `Retry-After` or the hub's `RateLimit` asks for, or else 0."""
    value = headers.get("Retry-After", "").strip()
    if value.isdecimal():
        return float(value)
    with suppress(ValueError, OverflowError):
        return max(0.0, parsedate_to_datetime(value).timestamp() - time.time())
    limit = parse_ratelimit_headers(headers)
    return limit.reset_in_seconds if limit and not limit.remaining else 0.0


def _work(request: DownloadRequest, report: Callable[[ByteCount], None]) -> Refusal | None:
    with batched_progress(report) as progress:
        try:
            url = hf_hub_url(request.hub.repository, request.name, revision=request.hub.revision)
            return download(url, request.partial, request.num_bytes, progress)
        except Exception as error:  # the types depend on the hub client's HTTP library
            if isinstance(error, OSError) and is_disk_full(error):
                return Refusal(str(error), disk_errno=error.errno)
            raise NetworkError(str(error) or type(error).__name__) from error


if __name__ == "__main__":
    serve(DOWNLOAD, _work)
