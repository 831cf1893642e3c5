"""The paths of OpenAI's API, and its form of errors."""

from aiohttp import web
from aiohttp.typedefs import Handler

from p2pdiloco_daemon.status.figures import JsonObject

API_PREFIX = "/v1/"
COMPLETIONS_PATH = "/v1/completions"
CHAT_PATH = "/v1/chat/completions"
MODELS_PATH = "/v1/models"

NO_WORKER = (
    "this node generates no text; start it again with `p2pdiloco join --rollouts`, or add that "
    "option to `train`"
)


def add_api(router: web.UrlDispatcher, handler: Handler) -> None:
    router.add_post(COMPLETIONS_PATH, handler)
    router.add_post(CHAT_PATH, handler)
    router.add_get(MODELS_PATH, handler)
    router.add_get(MODELS_PATH + "/{model:.+}", handler)


def api_error(status: int, message: str, parameter: str | None = None) -> JsonObject:
    kind = "invalid_request_error" if status < 500 else "overloaded_error"
    return {"error": {"message": message, "type": kind, "param": parameter, "code": status}}
