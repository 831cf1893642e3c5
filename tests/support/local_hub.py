"""A stand-in for the Hugging Face hub on loopback, for uploads and downloads.

Large files go by Git LFS. The real hub also offers Xet, which this does not.
"""

import base64
import hashlib
import json
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any
from urllib.parse import unquote

TOKEN = "hf_of_the_tests"
READ_TOKEN = "hf_that_only_reads"
USER = "ada"
COMMIT = "c" * 40
Answer = tuple[int, Any]
Reply = tuple[int, dict[str, str], bytes]

_FILE = re.compile(r"/((?:datasets/)?[^/]+/[^/]+)/resolve/\w+/(.+)")
_LISTING = re.compile(r"/api/(?:models/|(datasets/))([^/]+/[^/]+)(?:/(revision|tree)/\w+/?(.*))?")
_MISSING: Reply = 404, {"X-Error-Code": "EntryNotFound", "X-Repo-Commit": COMMIT}, b""


class LocalHub(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.repositories: dict[str, dict[str, bytes]] = {}
        self.visibility: dict[str, str] = {}
        self.refusals: dict[str, Answer] = {}
        """By a part of the path."""
        self._objects: dict[str, bytes] = {}
        self.published: dict[str, dict[str, bytes]] = {}
        """What can be downloaded, by repository; that of a dataset begins with datasets/."""
        self.gated: set[str] = set()
        self.claimed_bytes: int | None = None
        """The size that listings give for every file."""
        self.failures: dict[str, list[Reply]] = {}
        """By file: the replies to its next downloads."""
        self.sent = Counter[str]()
        """Bytes, by file."""
        self.num_listings = 0

    def publish(self, name: str, folder: Path) -> None:
        self.published[name] = {path.name: path.read_bytes() for path in folder.iterdir()}

    def environment(self, home: Path) -> dict[str, str]:
        """Points the hub client of a new process here, with an empty cache."""
        own = {"HF_ENDPOINT": self.url, "HF_HOME": str(home), "HF_HUB_CACHE": str(home / "hub")}
        switches = {"HF_HUB_OFFLINE": "0", "HF_HUB_DISABLE_XET": "1", "no_proxy": "127.0.0.1"}
        return own | switches | {"HF_HUB_DISABLE_TELEMETRY": "1"}

    def download(self, method: str, path: str, headers: Any) -> Reply | None:
        """Returns None unless the request is about a published repository."""
        if (found := _FILE.fullmatch(path)) and found[1] in self.published:
            if found[1] in self.gated and headers.get("Authorization") != f"Bearer {TOKEN}":
                return 401, {"X-Error-Code": "GatedRepo"}, b""
            return self._file(method, self.published[found[1]], found[2], headers.get("Range"))
        found = _LISTING.fullmatch(path)
        if not found or (name := (found[1] or "") + found[2]) not in self.published:
            return None
        files = self.published[name]
        if found[3] == "tree":
            self.num_listings += 1
            entries = self._entries(files, found[4])
            return (200, {}, json.dumps(entries).encode()) if entries else _MISSING
        info = {"id": found[2], "sha": COMMIT, "gated": name in self.gated and "manual"}
        return 200, {}, json.dumps(info | {"siblings": [{"rfilename": n} for n in files]}).encode()

    def _entries(self, files: dict[str, bytes], folder: str) -> list[dict[str, object]]:
        sizes = {n: self.claimed_bytes or len(files[n]) for n in files if n.startswith(folder)}
        folders = {name.rpartition("/")[0] for name in sizes} - {"", folder}
        return [{"type": "directory", "path": name, "oid": "0"} for name in sorted(folders)] + [
            {"type": "file", "path": name, "size": size, "oid": "0"} for name, size in sizes.items()
        ]

    def _file(self, method: str, files: dict[str, bytes], name: str, span: str | None) -> Reply:
        if name not in files:
            return _MISSING
        content = files[name]
        headers = {"X-Repo-Commit": COMMIT, "ETag": f'"{hashlib.sha256(content).hexdigest()}"'}
        if method == "HEAD":
            return 200, headers, content
        if self.failures.get(name):
            return self.failures[name].pop(0)
        first, _, last = (span or "0-").removeprefix("bytes=").partition("-")
        part = content[int(first) : int(last) + 1 if last else None]
        self.sent[name] += len(part)
        return 206 if span else 200, headers, part

    def answer(self, path: str, body: bytes, authorization: str | None) -> Answer:
        for part, refusal in self.refusals.items():
            if part in path:
                return refusal
        if path.startswith("/objects/"):
            self._objects[path.removeprefix("/objects/")] = body
            return 200, {}
        if authorization not in (f"Bearer {TOKEN}", f"Bearer {READ_TOKEN}"):
            return 401, {"error": "Invalid credentials in Authorization header"}
        if found := re.fullmatch(r"/api/models/([^/]+/[^/]+)", path):
            if found[1] not in self.repositories:
                return 404, {"error": "Repository not found"}
            return 200, {"id": found[1], "private": self.visibility.get(found[1]) != "public"}
        if path in ("/api/whoami-v2", "/api/validate-yaml"):
            return 200, {"name": USER}
        if authorization == f"Bearer {READ_TOKEN}":
            return 403, {"error": "This token may only read"}
        return self._answer_writer(path, body)

    def _answer_writer(self, path: str, body: bytes) -> Answer:
        if checked := re.fullmatch(r"/api/models/(.+)/auth-check/write", path):
            return (200, {}) if checked[1] in self.repositories else (404, {"error": "Not found"})
        if path == "/api/repos/create":
            return self._create(json.loads(body))
        if path.endswith("/info/lfs/objects/batch"):
            return 200, {"objects": [self._invite(each) for each in json.loads(body)["objects"]]}
        found = re.fullmatch(r"/api/models/([^/]+/[^/]+)/(tree|preupload|commit)/main", path)
        if not (found and found[1] in self.repositories):
            return 404, {"error": "Repository not found"}
        return getattr(self, f"_{found[2]}")(self.repositories[found[1]], body)

    def _create(self, request: dict[str, Any]) -> Answer:
        name = f"{request['organization'] or USER}/{request['name']}"
        if not name.startswith(f"{USER}/"):
            return 403, {"error": "You don't have the rights to create a model in this namespace"}
        if name in self.repositories:
            return 409, {"error": "You already created this repo", "url": f"{self.url}/{name}"}
        self.repositories[name], self.visibility[name] = {}, request.get("visibility", "public")
        return 200, {"url": f"{self.url}/{name}"}

    def _invite(self, each: dict[str, Any]) -> dict[str, Any]:
        return each | {"actions": {"upload": {"href": f"{self.url}/objects/{each['oid']}"}}}

    def _tree(self, files: dict[str, bytes], _: bytes) -> Answer:
        return 200, [{"type": "file", "path": n, "size": len(files[n]), "oid": "0"} for n in files]

    def _preupload(self, _: dict[str, bytes], body: bytes) -> Answer:
        def offer(path: str) -> dict[str, object]:
            mode = "lfs" if path.endswith((".safetensors", ".gguf")) else "regular"
            return {"path": path, "uploadMode": mode, "shouldIgnore": False}

        return 200, {"files": [offer(each["path"]) for each in json.loads(body)["files"]]}

    def _commit(self, files: dict[str, bytes], body: bytes) -> Answer:
        for line in map(json.loads, body.splitlines()):
            kind, value = line["key"], line["value"]
            if kind == "file":
                files[value["path"]] = base64.b64decode(value["content"])
            elif kind == "lfsFile":
                files[value["path"]] = self._objects[value["oid"]]
            elif kind == "deletedFile":
                del files[value["path"]]
        return 200, {"commitUrl": f"{self.url}/{USER}/a/commit/{'0' * 40}", "commitOid": "0" * 40}


class _Handler(BaseHTTPRequestHandler):
    server: LocalHub

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        path = self.path.partition("?")[0]
        if not (reply := self.server.download(self.command, unquote(path), self.headers)):
            status, answer = self.server.answer(path, body, self.headers.get("Authorization"))
            reply = status, {"Content-Type": "application/json"}, json.dumps(answer).encode()
        status, headers, data = reply
        self.send_response(status)
        for name, value in ({"Content-Length": str(len(data))} | headers).items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(data)

    do_POST = do_PUT = do_HEAD = do_GET

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def local_hub() -> Iterator[LocalHub]:
    with LocalHub() as hub:
        (thread := Thread(target=hub.serve_forever, args=(0.01,))).start()
        try:
            yield hub
        finally:
            hub.shutdown()
            thread.join()
