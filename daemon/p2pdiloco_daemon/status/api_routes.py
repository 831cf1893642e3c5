"""The routes and the error format of the OpenAI-compatible API, which shares the page's port."""

from aiohttp import web
from aiohttp.typedefs import Handler

from p2pdiloco_daemon.status.figures import JsonObject

API_PREFIX = "/v1/"
COMPLETIONS_PATH = "/v1/completions"
CHAT_PATH = "/v1/chat/completions"
MODELS_PATH = "/v1/models"
RETRY_AFTER_S = 2

NO_WORKER = (
    "this node generates no text; start it again with `p2pdiloco join --serve`, or add that "
    "option to `train`"
)


def add_api(router: web.UrlDispatcher, handler: Handler) -> None:
    router.add_post(COMPLETIONS_PATH, handler)
    router.add_post(CHAT_PATH, handler)
    router.add_get(MODELS_PATH, handler)
    router.add_get(MODELS_PATH + "/{model:.+}", handler)


def api_error(status: int, message: str, parameter: str | None = None) -> JsonObject:
    """Returns the body of an error in OpenAI's format."""
    kind = {429: "rate_limit_error", 503: "overloaded_error"}.get(status, "invalid_request_error")
    return {"error": {"message": message, "type": kind, "param": parameter, "code": status}}


def api_error_response(status: int, message: str, parameter: str | None = None) -> web.Response:
    """Returns an error response, with a Retry-After header if asking again can help."""
    headers = {"Retry-After": str(RETRY_AFTER_S)} if status in (429, 503) else None
    return web.json_response(api_error(status, message, parameter), status=status, headers=headers)
