"""Validates the request bodies of OpenAI's API, and turns them into commands to the worker.

A request asks for `n` choices for each of its prompts. Each choice becomes one `Question` to the
rollout worker. Sizes are checked here, but only the worker has the tokenizer, and so only it can
tell whether a prompt fits the model's context.

Null means the default. Clients often send parameters that this server does not implement, at their
defaults. Such a value changes nothing, so it is dropped. Any other is refused, since the answer
would silently differ from what was asked for.
"""

import json
from array import array
from collections.abc import Mapping
from dataclasses import asdict, replace
from typing import Annotated, Literal, Self

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    JsonValue,
    ValidationError,
    field_validator,
    model_validator,
)

from p2pdiloco.export.decoding import Decoding
from p2pdiloco_daemon.system.processes.channel import MESSAGE_BYTES_MAX
from p2pdiloco_daemon.training.rl.worker.worker import QUESTIONS_BYTES_MAX, Question

CHOICES_MAX = 128
"""Prompts times `n`. It is OpenAI's limit for `n`, and half of what an idle worker can queue."""
STOPS_MAX = 64
"""The most stop strings, each of which is searched after every token. Code benchmarks use up to
about twenty."""
TOKENS_MAX = 1 << 20
"""The largest token limit that a request may give."""
LOGPROBS_MAX = 1 << 20
"""The log-probabilities of one response, alternatives included: up to some 100 MB of JSON."""
QUESTION_BYTES_MAX = MESSAGE_BYTES_MAX - 1024
"""The largest request for one choice, which must fit into one message to the worker with a few
numbers."""
CHAT_TOKENS = 1024
"""The default limit of a chat's answer."""
TEMPERATURE_MIN = 0.001
"""The lowest temperature above 0. Dividing logits by a tiny temperature would give infinity."""
TEMPLATE_ARGUMENTS_CHARACTERS_MAX = 8192
"""The longest `chat_template_kwargs`, as JSON. Most values are switches, and the longest are
instructions."""

TokenIds = list[Annotated[int, Field(ge=0, lt=1 << 31)]]
StopText = Annotated[str, Field(min_length=1, max_length=256)]
TokenCount = Annotated[int, Field(ge=1, le=TOKENS_MAX)]
AlternativeCount = Annotated[int, Field(ge=0, le=20)]

NEUTRAL_VALUES: Mapping[str, tuple[JsonValue, ...]] = {
    # OpenAI
    "frequency_penalty": (0,),
    "presence_penalty": (0,),
    "logit_bias": ({}, []),
    "suffix": ("",),
    "modalities": (["text"], []),
    "functions": ([],),
    "function_call": ("none",),
    "verbosity": ("medium",),
    # vLLM, SGLang and transformers
    "repetition_penalty": (1,),
    "length_penalty": (1,),
    "min_p": (0,),
    "typical_p": (1,),
    "top_a": (0,),
    "min_tokens": (0,),
    "no_repeat_ngram_size": (0,),
    "do_sample": (True,),
    "num_beams": (1,),
    "use_beam_search": (False,),
    "early_stopping": (False,),
    "ignore_eos": (False,),
    "stop_token_ids": ([],),
    "bad_words": ([],),
    "include_stop_str_in_output": (False,),
    "no_stop_trim": (False,),
    "skip_special_tokens": (True, False),
    "spaces_between_special_tokens": (True, False),
    "add_generation_prompt": (True,),
    "continue_final_message": (False,),
    "return_tokens_as_token_ids": (False,),
    # llama.cpp
    "repeat_penalty": (1,),
    "tfs_z": (1,),
    "typ_p": (1,),
    "top_n_sigma": (-1,),
    "mirostat": (0,),
    "mirostat_mode": (0,),
    "dynatemp_range": (0,),
    "dry_multiplier": (0,),
    "xtc_probability": (0,),
    "min_keep": (0,),
    "n_probs": (0,),
    "grammar": ("",),
}
"""The parameters that this server does not implement, with the values that change nothing."""

WITHOUT_EFFECT = frozenset(
    {
        # These do not concern the answer.
        *("user", "store", "metadata", "service_tier", "safety_identifier", "request_id"),
        *("prompt_cache_key", "prompt_cache_retention", "cache_prompt", "cache_salt"),
        *("keep_alive", "priority", "timings_per_token", "return_token_ids"),
        # These only tune a method that one of the neutral values switches off.
        *("repeat_last_n", "mirostat_tau", "mirostat_eta", "dynatemp_exponent", "xtc_threshold"),
        *("dry_base", "dry_allowed_length", "dry_penalty_last_n", "dry_sequence_breakers"),
    }
)


class _Object(BaseModel):
    """An object inside a request.

    Unknown keys are dropped, since clients send back what they have received.
    """

    model_config = ConfigDict(strict=True, allow_inf_nan=False)

    @model_validator(mode="before")
    @classmethod
    def _without_nulls(cls, given: object) -> object:
        if not isinstance(given, dict):
            return given
        return {key: value for key, value in given.items() if value is not None}


class _JsonSchema(_Object):
    given: dict[str, JsonValue] = Field(alias="schema")


class _ResponseFormat(_Object):
    type: Literal["text", "json_object", "json_schema"]
    json_schema: _JsonSchema | None = None
    inline: dict[str, JsonValue] | None = Field(default=None, alias="schema")
    """llama.cpp's clients give the schema here."""

    @model_validator(mode="after")
    def _has_its_schema(self) -> Self:
        if self.type == "json_schema" and self.json_schema is None and self.inline is None:
            raise ValueError('expected the schema, as in {"json_schema": {"schema": {...}}}')
        return self

    def enforced(self) -> str:
        """Returns the answer's required schema as JSON, or an empty string for plain text."""
        if self.type == "text":
            return ""
        schema = self.json_schema.given if self.json_schema else self.inline
        return json.dumps({"type": "object"} if schema is None else schema, ensure_ascii=False)


class GenerationRequest(_Object):
    """The parameters that completions and chats have in common."""

    model_config = ConfigDict(extra="forbid")

    model: str = ""
    """Any name: there is one model."""
    temperature: float = Field(default=1.0, ge=0, le=100)
    top_p: float = Field(default=1.0, ge=0, le=1)
    top_k: int = Field(default=0, ge=-1, lt=1 << 31)
    """0 or -1 for all."""
    seed: int | None = Field(default=None, ge=-(1 << 63), lt=1 << 63)
    """None picks a random seed, which the response reports."""
    trajectory: str = Field(default="", max_length=256)
    """A name that, together with `seed`, selects the random numbers of the sampling."""
    fit: bool = False
    """Whether a limit that exceeds the context or `LOGPROBS_MAX` is lowered, not refused."""
    stop: Annotated[list[StopText], Field(max_length=STOPS_MAX)] = Field(
        default=[], description=f"a text of up to 256 characters, or at most {STOPS_MAX} of them"
    )
    n: int = Field(default=1, ge=1, le=CHOICES_MAX)
    stream: bool = False
    stream_options: dict[str, bool | None] = {}
    best_of: int = 1
    response_format: _ResponseFormat = _ResponseFormat(type="text")

    @model_validator(mode="before")
    @classmethod
    def _without_neutral_values(cls, given: object) -> object:
        if not isinstance(given, dict):
            return given
        kept = {name: value for name, value in given.items() if not is_neutral(name, value)}
        for name in ("max_tokens", "max_completion_tokens"):
            if kept.get(name) == -1:  # no limit, as llama.cpp and LM Studio write it
                kept |= {name: TOKENS_MAX, "fit": True}
        return kept

    @field_validator("stop", mode="before")
    @classmethod
    def _as_list(cls, stop: object) -> object:
        """Turns a text into a list, and drops empty texts, by which clients mean none."""
        stops = [stop] if isinstance(stop, str) else stop
        return [each for each in stops if each != ""] if isinstance(stops, list) else stops

    @field_validator("temperature")
    @classmethod
    def _divides(cls, temperature: float) -> float:
        """Validates the temperature. Dividing logits by a tiny one gives infinity, which JSON
        cannot encode."""
        if 0 < temperature < TEMPERATURE_MIN:
            raise ValueError(f"expected 0, or at least {TEMPERATURE_MIN}")
        return temperature

    @classmethod
    def explain(cls, error: ValidationError) -> tuple[str, str | None]:
        """Returns a message for the first validation error, and the name of its parameter.

        A union type gives one error per member, so its field's description is reported instead.
        """
        first = error.errors(include_url=False, include_input=False)[0]
        message = first["msg"].removeprefix("Value error, ")
        if not first["loc"]:
            return message, None
        name = str(first["loc"][0])
        if first["type"] == "extra_forbidden":
            return refusal_of(name), name
        field = cls.model_fields.get(name)
        if field and field.description and first["type"] not in ("missing", "value_error"):
            return f"{name}: expected {field.description}", name
        return f"{'.'.join(map(str, first['loc']))}: {message}", name

    def with_default(self, decoding: Decoding | None) -> Self:
        """Fills in what the request leaves open, unless it has a temperature of its own."""
        given = self.model_fields_set
        if decoding is None or "temperature" in given:
            return self
        missing = {name: value for name, value in asdict(decoding).items() if name not in given}
        return self.model_copy(update=missing)

    def questions(self, seed: int) -> list[Question]:
        """Returns a worker request for each choice, prompt by prompt.

        The choices of a prompt share the seed. Their different `trajectory` names give them
        different random numbers.
        """
        common = Question(
            seed=seed,
            temperature=self.temperature,
            # A `top_p` of 0 means the likeliest token alone, and is sent as a `top_k` of 1.
            top_k=max(0, self.top_k) if self.top_p else 1,
            top_p=self.top_p or 1.0,
            stops=json.dumps(self.stop),
            schema=self.response_format.enforced(),
            fits=self.fit,
        )
        names = [self.trajectory, *(f"{self.trajectory}/{i}" for i in range(1, self.n))]
        prompted = self._prompted(common)
        return _fitted([replace(each, trajectory=name) for each in prompted for name in names])

    def _prompted(self, common: Question) -> list[Question]:
        """Returns one question for each prompt, based on the `common` parameters."""
        raise NotImplementedError

    def _require_answerable(self) -> None:
        """Raises ValueError if the request asks for ranked choices, or exceeds a size limit."""
        if self.best_of not in (1, self.n):
            raise ValueError("best_of: expected 1 or n, as choices are not ranked")
        questions = self.questions(seed=0)
        # One question stands for all `n` choices of its prompt.
        sizes = [question.num_bytes for question in questions[:: self.n]]
        if max(sizes) > QUESTION_BYTES_MAX:
            raise ValueError("the prompt is too large, with any tools and schema; shorten them")
        # One request may take half of the room that the worker has for all requests.
        if sum(sizes) * self.n > QUESTIONS_BYTES_MAX // 2:
            raise ValueError(
                "the prompts times n are too large, with any tools and schema; send several "
                "requests"
            )
        if sum(map(_num_logprobs_max, questions)) > LOGPROBS_MAX:
            raise ValueError(
                f"the response could have more than {LOGPROBS_MAX:,} log-probabilities; ask for "
                "fewer tokens or alternatives, or send several requests"
            )


class CompletionRequest(GenerationRequest):
    """The body of a request to `/v1/completions`."""

    prompt: str | TokenIds | list[str] | list[TokenIds] = Field(
        description="a text, or token ids of 0 and more, or a list of either"
    )
    max_tokens: int = Field(default=16, ge=0, le=TOKENS_MAX)
    logprobs: AlternativeCount | None = None
    """None gives no log-probabilities, and 0 only those of the text's own tokens."""
    echo: bool = False

    @field_validator("logprobs", mode="before")
    @classmethod
    def _as_count(cls, logprobs: object) -> object:
        """Accepts a boolean too, which is what chat requests send under this name."""
        if isinstance(logprobs, bool):
            return 0 if logprobs else None
        return logprobs

    @property
    def prompts(self) -> list[str | list[int]]:
        """The prompts, each a text or token ids. A flat list of ids is a single prompt."""
        if isinstance(self.prompt, str):
            return [self.prompt]
        tokens = [each for each in self.prompt if isinstance(each, int)]
        return [each for each in self.prompt if not isinstance(each, int)] or [tokens]

    @model_validator(mode="after")
    def _can_be_answered(self) -> Self:
        if not all(self.prompts):
            raise ValueError("prompt: it is empty; the model needs one token at least")
        if len(self.prompts) * self.n > CHOICES_MAX:
            raise ValueError(f"prompts times n is at most {CHOICES_MAX}; send several requests")
        if not (self.max_tokens or self.echo):
            raise ValueError("max_tokens: expected 1 or more, or 0 together with echo")
        self._require_answerable()
        return self

    def _prompted(self, common: Question) -> list[Question]:
        common = replace(
            common,
            num_tokens_max=self.max_tokens,
            spells_tokens=self.logprobs is not None,
            num_alternatives=self.logprobs or 0,
            echoes=self.echo,
        )
        return [
            replace(common, prompt=prompt)
            if isinstance(prompt, str)
            else replace(common, prompt_tokens=array("i", prompt).tobytes())
            for prompt in self.prompts
        ]


class _CalledFunction(_Object):
    name: str
    arguments: dict[str, JsonValue] = {}

    @field_validator("arguments", mode="before")
    @classmethod
    def _parsed(cls, arguments: object) -> object:
        """Parses a call's arguments, which the API has as JSON text and templates as an object."""
        try:
            return json.loads(arguments or "{}") if isinstance(arguments, str) else arguments
        except ValueError, RecursionError:
            raise ValueError("expected a JSON object") from None


class _ToolCall(_Object):
    type: Literal["function"] = "function"
    id: str | None = None
    function: _CalledFunction


class _Message(_Object):
    """A message of a chat, converted to the form that chat templates expect."""

    role: Literal["system", "user", "assistant", "tool"]
    content: str = ""
    name: str | None = None
    tool_calls: list[_ToolCall] | None = None
    tool_call_id: str | None = None

    @field_validator("role", mode="before")
    @classmethod
    def _known_to_templates(cls, role: object) -> object:
        # "developer" is OpenAI's newer name for the role "system".
        return "system" if role == "developer" else role

    @field_validator("tool_calls")
    @classmethod
    def _none_if_empty(cls, calls: list[_ToolCall]) -> list[_ToolCall] | None:
        """Turns an empty list into None, since some templates only ask whether the key is there."""
        return calls or None

    @field_validator("content", mode="before")
    @classmethod
    def _joined(cls, content: object) -> object:
        return "\n".join(map(_text_of, content)) if isinstance(content, list) else content


class _Function(_Object):
    name: str = Field(min_length=1)
    description: str = ""
    parameters: dict[str, JsonValue] = {"type": "object", "properties": {}}


class _Tool(_Object):
    type: Literal["function"]
    function: _Function


class ChatRequest(GenerationRequest):
    """The body of a request to `/v1/chat/completions`."""

    messages: list[_Message] = Field(min_length=1)
    max_completion_tokens: TokenCount | None = None
    max_tokens: TokenCount | None = None
    tools: list[_Tool] = []
    tool_choice: Literal["auto", "none", "required"] | _Tool = Field(
        default="auto", description='"auto", "none", "required" or a function'
    )
    parallel_tool_calls: bool = True
    logprobs: bool = False
    top_logprobs: AlternativeCount = 0
    echo: Literal[False] = Field(default=False, description="false, as only /v1/completions echoes")
    chat_template_kwargs: dict[str, JsonValue] = {}
    """Variables of the chat template. The worker refuses the names that its renderer uses."""

    @field_validator("chat_template_kwargs")
    @classmethod
    def _bounded(cls, given: dict[str, JsonValue]) -> dict[str, JsonValue]:
        if len(json.dumps(given, ensure_ascii=False)) > TEMPLATE_ARGUMENTS_CHARACTERS_MAX:
            raise ValueError(f"expected at most {TEMPLATE_ARGUMENTS_CHARACTERS_MAX} characters")
        return {name: value for name, value in given.items() if value is not None}

    @model_validator(mode="after")
    def _can_be_answered(self) -> Self:
        names = [tool.function.name for tool in self.tools]
        if self._forced is not None:
            is_offered = self._forced in names if self._forced else bool(names)
            if not is_offered:
                raise ValueError("tool_choice: it asks for a function that is not among the tools")
        if names and self.tool_choice != "none" and self.response_format.type != "text":
            raise ValueError(
                "response_format: an answer in JSON cannot call a tool; leave out one of the two"
            )
        self._require_answerable()
        return self

    @property
    def has_logprobs(self) -> bool:
        return self.logprobs or self.top_logprobs > 0

    @property
    def _forced(self) -> str | None:
        """The function that must be called: its name, "" for any, or None if none must be."""
        if isinstance(self.tool_choice, _Tool):
            return self.tool_choice.function.name
        return "" if self.tool_choice == "required" else None

    def _chat(self) -> str:
        """Returns the conversation as the JSON of `Submit.chat`, which the worker renders."""
        chat = self.model_dump(include={"messages", "tools"}, exclude_none=True)
        if self.tool_choice == "none":
            chat["tools"] = []
        if self.chat_template_kwargs:
            chat["arguments"] = self.chat_template_kwargs
        return json.dumps(chat | {"forced": self._forced}, ensure_ascii=False)

    def _prompted(self, common: Question) -> list[Question]:
        limit = self.max_completion_tokens or self.max_tokens
        question = replace(
            common,
            chat=self._chat(),
            num_tokens_max=limit or CHAT_TOKENS,
            fits=self.fit or limit is None,
            spells_tokens=self.has_logprobs,
            num_alternatives=self.top_logprobs,
        )
        return [question]


def is_neutral(name: str, value: object) -> bool:
    """Returns whether a parameter with this value can be dropped without changing the answer."""
    return name in WITHOUT_EFFECT or value in NEUTRAL_VALUES.get(name, ())


def refusal_of(name: str) -> str:
    """Returns the error message for a parameter that is unknown, or whose value is not neutral."""
    if name not in NEUTRAL_VALUES:
        return f"{name}: this parameter is not supported; leave it out"
    return f"{name}: expected {json.dumps(NEUTRAL_VALUES[name][0])}, as no other value is supported"


def _fitted(questions: list[Question]) -> list[Question]:
    """Lowers the token limit of one request's questions, if they allow that (`fits`).

    The new limit keeps the response within `LOGPROBS_MAX`.
    """
    first = questions[0]
    if not (first.fits and first.spells_tokens):
        return questions
    room = LOGPROBS_MAX // (1 + first.num_alternatives) - sum(map(_num_echoed_max, questions))
    limit = min(first.num_tokens_max, max(1, room // len(questions)))
    return [replace(each, num_tokens_max=limit) for each in questions]


def _num_logprobs_max(question: Question) -> int:
    """Returns the most log-probabilities that the answer can have, alternatives included."""
    num_generated = question.num_tokens_max if question.spells_tokens else 0
    return (_num_echoed_max(question) + num_generated) * (1 + question.num_alternatives)


def _num_echoed_max(question: Question) -> int:
    """Counts a character of an echoed text as a token, since only the worker has the tokenizer."""
    if not question.echoes:
        return 0
    return len(question.prompt) or len(array("i", question.prompt_tokens))


def _text_of(part: object) -> str:
    match part:
        case {"type": "text", "text": str(text)} | {"type": "refusal", "refusal": str(text)}:
            return text
    raise ValueError('expected parts of the type "text"; the model reads nothing else')
