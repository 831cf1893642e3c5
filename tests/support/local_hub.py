"""A stand-in for the Hugging Face hub on loopback, with the requests that an upload makes.

Large files go by Git LFS. The real hub also offers Xet, which this does not.
"""

import base64
import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import Any

TOKEN = "hf_of_the_tests"
USER = "ada"
Answer = tuple[int, Any]


class LocalHub(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.repositories: dict[str, dict[str, bytes]] = {}
        self.visibility: dict[str, str] = {}
        self.refusals: dict[str, Answer] = {}
        """By a part of the path."""
        self._objects: dict[str, bytes] = {}

    def answer(self, path: str, body: bytes, authorization: str | None) -> Answer:
        for part, refusal in self.refusals.items():
            if part in path:
                return refusal
        if path.startswith("/objects/"):
            self._objects[path.removeprefix("/objects/")] = body
            return 200, {}
        if authorization != f"Bearer {TOKEN}":
            return 401, {"error": "Invalid credentials in Authorization header"}
        if path in ("/api/whoami-v2", "/api/validate-yaml"):
            return 200, {"name": USER}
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
        status, answer = self.server.answer(path, body, self.headers.get("Authorization"))
        data = json.dumps(answer).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    do_POST = do_PUT = do_GET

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
