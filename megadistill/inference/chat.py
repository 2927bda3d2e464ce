"""A client for OpenAI-compatible APIs with bounded concurrency, timeouts and usage accounting.

The openai package does the retrying: it retries timeouts, lost connections and the statuses 408,
409, 429 and 5xx, with exponential backoff or the endpoint's `Retry-After`.
"""

import asyncio
import logging
import os
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import httpx2
from pydantic import Field, TypeAdapter, ValidationError

from megadistill.common.utils.endpoint_access import endpoint_access
from megadistill.config.inference import EndpointConfig, ServedConfig
from megadistill.data.tokens.thoughts import (
    BARE_CHANNEL,
    open_thought,
    split_thought,
    without_leftover_tokens,
)
from megadistill.data.tokens.tool_parsers import ToolCall
from megadistill.inference.openai_format import openai_messages
from megadistill.inference.requests import ChatRequest, ChatResponse
from megadistill.inference.server_defaults import ServerDefaults

if TYPE_CHECKING:  # It takes a second to import, and many processes send no request.
    import openai

log = logging.getLogger(__name__)


REFUSED = (400, 413, 422)
"""Statuses that reject one request, while others may still succeed."""
TOO_LARGE = 413
_OVERLONG = re.compile(
    r"context[ _](length|window|size)|maximum (model|prompt|allowed( input)?) length"
    r"|(prompt|input) is too long|exceeds the maximum number of tokens|reduce the length"
    r"|max_model_len",
    re.IGNORECASE,
)
"""How vLLM, SGLang, llama.cpp and hosted APIs word a context overflow; no error code is shared."""
COMPLETION_LIMIT = "max_completion_tokens"
"""The name that OpenAI's reasoning models require for `max_tokens`. Some servers ignore it."""
_UNSUPPORTED = re.compile(r"unsupported (?:parameter|value): \W*(\w+)", re.IGNORECASE)
"""How OpenAI's API, and proxies that quote it, name a field that the model does not accept."""
RETRIED = (408, 409, 429)
"""Statuses that are retried, along with 5xx. Any other means that the endpoint is unusable."""
ABORTED = ("abort", "aborted", "error", "network_error", "insufficient_system_resource")
"""Finish reasons with which vLLM, SGLang and hosted APIs return part of a reply with status 200."""
TRUNCATED = ("length", "max_tokens", "model_length", "model_context_window_exceeded", "repetition")
"""Finish reasons of a reply that the server ended at a limit, or because it was looping."""
FILTERED = ("content_filter", "refusal", "sensitive", "safety", "recitation", "prohibited_content")
"""Finish reasons of a reply that the provider has withheld, wholly or in part."""
MAX_COROUTINES = 1024
"""Maximum number of live coroutines. Far fewer of them have a request in flight."""
MAX_QUOTED = 200
"""Maximum number of characters of a reply that an error message quotes."""
CONTEXT_EXCEEDED = "context_exceeded"
ENDPOINT_REFUSED = "endpoint_refused"
EMPTY_REPLY = "empty_reply"
CUT_IN_THOUGHT = (
    " (truncated inside its thought; raise `thinking_max_tokens` and the model's context length, "
    "or turn its thinking off)"
)
UNUSABLE_REPLIES = {
    EMPTY_REPLY: "a reply is empty. Check the server's chat template and stop strings.",
    "answer_in_reasoning_field": (
        "a finished reply has text only in its reasoning field. Start the server with this "
        "model's reasoning parser, or with none if the model does not think."
    ),
    "thought_markers_dropped": (
        "the server drops the markers between a thought and its answer. Start it with a reasoning "
        "parser, or let it return special tokens."
    ),
}
"""The reason why a reply that the server calls finished has no answer -> the advice to log."""
NO_KEY = "none"
"""A placeholder, because the client requires a key even if the endpoint does not."""


@dataclass(frozen=True, slots=True)
class _Function:
    name: str | None = None
    arguments: Any = None
    """A JSON string according to the API, but some servers return an object."""


@dataclass(frozen=True, slots=True)
class _Call:
    function: _Function = field(default_factory=_Function)


@dataclass(frozen=True, slots=True)
class _Part:
    """A part of a message's content, as Mistral's API and Databricks return it."""

    type: str = "text"
    text: str = ""
    thinking: str | list[_Part] = ""
    summary: str | list[_Part] = ""


@dataclass(frozen=True, slots=True)
class _Message:
    content: str | list[_Part] | None = None
    """None if the model wrote only reasoning and the server returns that separately."""
    tool_calls: list[_Call] | None = None
    reasoning: Any = None
    reasoning_content: Any = None
    """The name of `reasoning` in SGLang, llama.cpp, DeepSeek's API and older versions of vLLM."""

    @property
    def text(self) -> str:
        return _text_of(self.content or "")

    @property
    def thought(self) -> str | None:
        """The text of the reasoning field or of the reasoning parts, if there is any."""
        parts = self.content if isinstance(self.content, list) else []
        in_parts = "".join(_text_of(part.thinking or part.summary) for part in parts)
        texts = (self.reasoning, self.reasoning_content, in_parts)
        return next((text for text in texts if isinstance(text, str) and text.strip()), None)


def _text_of(content: str | list[_Part]) -> str:
    if isinstance(content, str):
        return content
    return "".join(part.text for part in content if part.type.endswith("text"))


@dataclass(frozen=True, slots=True)
class _Choice:
    message: _Message = field(default_factory=_Message)
    finish_reason: str | None = None
    error: Any = None
    """How OpenRouter reports that a provider failed after the reply had begun."""

    def __post_init__(self) -> None:
        is_empty = self.message.content is None and not self.message.tool_calls
        if is_empty and self.finish_reason is None:
            raise ValueError("the choice has neither content nor a finish reason")

    @property
    def reason(self) -> str:
        """The finish reason in lower case, without the detail that Gemini adds after a colon."""
        return "error" if self.error else (self.finish_reason or "").partition(":")[0].lower()


@dataclass(frozen=True, slots=True)
class _CompletionCounts:
    reasoning_tokens: int | None = 0


@dataclass(frozen=True, slots=True)
class _TokenCounts:
    prompt_tokens: int | None = 0
    completion_tokens: int | None = 0
    completion_tokens_details: _CompletionCounts | None = None


@dataclass(frozen=True, slots=True)
class _Completion:
    """The fields of a chat completion that this client reads."""

    choices: Annotated[list[_Choice], Field(min_length=1)]
    usage: _TokenCounts | None = None


_COMPLETION: TypeAdapter[_Completion] = TypeAdapter(_Completion)


class ChatError(ValueError):
    """A request that failed permanently, while others may succeed. The message is the reason."""


class ContextError(ChatError):
    """A request that does not fit the model's context window; a shorter one may."""

    def __init__(self, partial_reply: str = "") -> None:
        super().__init__(CONTEXT_EXCEEDED)
        self.partial_reply = partial_reply
        """The text generated before the context filled up."""


class UnusableReplyError(ChatError):
    """A finished reply without an answer. The message is a key of `UNUSABLE_REPLIES`."""


@dataclass(slots=True)
class Streak:
    """Counts consecutive failures of one kind, and stops the work if there are too many."""

    name: str
    length: int = 0
    sort: str = ""

    def end(self) -> None:
        """Reset the count after a success."""
        self.length = 0

    def go_on(self, sort: str, words: str, most: int) -> None:
        """Count a failure of kind `sort` with the text `words`. Raises `ValueError` at `most`."""
        self.length = self.length + 1 if sort == self.sort else 1
        self.sort = sort
        if self.length >= most:
            raise ValueError(
                f"models.{self.name}: {self.length} {sort}; the last error was: {words}. Finished "
                "work is saved. Fix the endpoint or the request settings, then rerun the command."
            )


@dataclass(slots=True, kw_only=True)
class Usage:
    """Request and token counts for one model."""

    requests: int = 0
    """Requests sent, including retries."""
    retries: int = 0
    prompt_tokens: int = 0
    completion_tokens: int = 0
    failed: int = 0
    """Requests that were rejected or that failed every attempt."""
    unparsable: int = 0
    """Replies that could not be parsed, such as a judge's reply without a score."""


class _CheckedClient(httpx2.AsyncClient):
    """Turns a slow attempt, or a malformed or aborted completion, into an error that is retried."""

    def __init__(
        self, name: str, base_url: str, key: str, config: EndpointConfig | ServedConfig
    ) -> None:
        import openai  # noqa: PLC0415 - slow to import

        access = endpoint_access(base_url)
        super().__init__(
            timeout=None,
            limits=openai.DEFAULT_CONNECTION_LIMITS,
            follow_redirects=True,
            trust_env=access.trust_env,
            verify=access.verify,
        )
        self._name = name
        self._key = key
        self._timeout_s = config.timeout_s

    async def send(self, request: httpx2.Request, **options: Any) -> httpx2.Response:
        try:
            async with asyncio.timeout(self._timeout_s):
                response = await super().send(request, **options)
            if request.method == "GET":
                return response
            reason = None
            if response.is_success:
                # The openai client does not validate the body of a successful response.
                reason = _COMPLETION.validate_json(response.content).choices[0].reason
        except TimeoutError:
            problem = f"no response within {self._timeout_s:g} s"
        except ValidationError:  # Gateways also report errors with status 200.
            body = quoted_body(response, self._key)
            problem = f"the response is not a chat completion: {body!r}"
        except httpx2.RequestError as error:
            problem = f"{type(error).__name__}: {error}"
        else:
            if response.is_error:
                log.warning("%s: status %d", self._name, response.status_code)
            if reason not in ABORTED:
                return response
            problem = f"the server did not finish the reply (finish_reason is {reason!r})"
        log.warning("%s: %s", self._name, problem)
        raise httpx2.RequestError(problem, request=request)


@dataclass(slots=True)
class ChatModel:
    """A chat model that many tasks of one event loop can use concurrently."""

    name: str
    model: str
    base_url: str
    key: str = field(repr=False)
    config: EndpointConfig | ServedConfig
    opening: str = ""
    """The text with which the chat template opens the assistant's turn, if it is known."""
    opening_with: Callable[[Mapping[str, Any]], str] | None = None
    """A request's template variables -> the opening that they lead to."""
    decode: Callable[[str, str], str] | None = None
    """(the opening, a reply with its special tokens) -> the reply's text.

    It is set for a served model whose thought can only be found with the help of its tokenizer.
    """
    _logged_reasons: set[str] = field(init=False, default_factory=set)
    _needs_special_tokens: bool = field(init=False, default=False)
    """Whether a reply has shown that the markers of this model's thoughts are special tokens."""
    _limit_name: str = field(init=False, default="max_tokens")
    """The name under which `max_tokens` is sent."""
    _client: openai.AsyncOpenAI = field(init=False)
    _defaults: ServerDefaults = field(init=False)
    _slots: asyncio.Semaphore = field(init=False)
    _unanswered: Streak = field(init=False)
    _unread: Streak = field(init=False)

    def __post_init__(self) -> None:
        import openai  # noqa: PLC0415 - slow to import

        if self.config.extra_body.get(COMPLETION_LIMIT) is not None:
            self._limit_name = COMPLETION_LIMIT
        self._unanswered = Streak(self.name)
        self._unread = Streak(self.name)
        self._slots = asyncio.Semaphore(self.config.concurrency)
        http_client = _CheckedClient(self.name, self.base_url, self.key, self.config)
        self._defaults = ServerDefaults(http_client, self.base_url, self.key)
        if isinstance(self.config, ServedConfig):  # Our own servers start without defaults.
            self._defaults.fields = {}
        self._client = openai.AsyncOpenAI(
            base_url=self.base_url,
            api_key=self.key,
            max_retries=self.config.tries - 1,
            timeout=None,
            http_client=http_client,
        )

    async def ask(self, request: ChatRequest, usage: Usage) -> ChatResponse:
        """Send a request, retrying as needed, and return the model's reply.

        Raises `ChatError` if this request cannot be answered (`ContextError` if its prompt is too
        long, `UnusableReplyError` if the server has lost the answer), and `ValueError` if the
        endpoint cannot be used at all. A reply that is truncated inside its thought is returned.
        """
        neutral_fields = await self._defaults.identify()
        reply = await self._ask_once(request, usage)
        if await self._defaults.identify(is_up=True) != neutral_fields:
            # The server came up during the retries, and has sampled with its own defaults.
            usage.retries += 1
            reply = await self._ask_once(request, usage)
        if not reply.cut or reply.out_of_context or not reply.is_thinking:
            return reply
        max_tokens = max(request.sampling.max_tokens, request.thinking_max_tokens)
        sampling = replace(request.sampling, max_tokens=max_tokens)
        longer = replace(request, sampling=sampling)
        if self._body(longer) == self._body(request):  # Also if `extra_body` sets the limit.
            return reply
        try:
            return await self._ask_once(longer, usage, is_optional=True)
        except ChatError as error:
            if str(error) != ENDPOINT_REFUSED:  # Some APIs have a lower maximum for `max_tokens`.
                raise
            return reply

    async def _ask_once(
        self, request: ChatRequest, usage: Usage, *, is_optional: bool = False
    ) -> ChatResponse:
        body = self._body(request)
        has_special_tokens = self._needs_special_tokens or body.get("skip_special_tokens") is False
        max_tokens = body.get("max_tokens")
        try:
            completion = await self._post(body, usage, is_optional=is_optional)
        except ContextError:
            # Many servers refuse a prompt that leaves less room than max_tokens. Without that
            # field they generate until the context is full, which is then below the cap.
            body.pop("max_tokens", None)
            try:
                completion = await self._post(body, usage, is_optional=is_optional)
            except ContextError:
                usage.failed += 1
                raise
        tokens = completion.usage or _TokenCounts()
        num_prompt = tokens.prompt_tokens or 0
        num_written = tokens.completion_tokens or 0
        usage.prompt_tokens += num_prompt
        usage.completion_tokens += num_written
        choice = completion.choices[0]
        if choice.reason in FILTERED:
            usage.failed += 1
            raise ChatError("endpoint_filtered")
        truncated = choice.reason in TRUNCATED
        is_short = num_written < min(max_tokens or num_prompt, num_prompt)
        functions = [call.function for call in choice.message.tool_calls or ()]
        reply = ChatResponse(
            text=self._text(request, choice.message.text),
            reasoning=_reasoning(choice, tokens),
            cut=truncated,
            out_of_context=truncated and is_short and choice.reason != "repetition",
            tool_calls=tuple(ToolCall.of(f.name or "", f.arguments) for f in functions),
        )
        if reply.text.rstrip().startswith(BARE_CHANNEL) and not reply.is_thinking:
            if has_special_tokens:
                self._reject("thought_markers_dropped", usage)
            self._needs_special_tokens = True
            usage.retries += 1
            return await self._ask_once(request, usage, is_optional=is_optional)
        if not (reply.text.strip() or reply.tool_calls or reply.cut):
            if reply.reasoning:
                self._reject("answer_in_reasoning_field", usage)
            # From our own server, an empty reply is what the model wrote, as in the offline engine.
            if isinstance(self.config, EndpointConfig):
                self._reject(EMPTY_REPLY, usage)
        return reply

    def _reject(self, reason: str, usage: Usage) -> NoReturn:
        usage.failed += 1
        if reason not in self._logged_reasons:
            self._logged_reasons.add(reason)
            log.warning("%s: %s Then rerun the command.", self.name, UNUSABLE_REPLIES[reason])
        raise UnusableReplyError(reason)

    def _text(self, request: ChatRequest, content: str) -> str:
        """Return a reply's text in a form in which `split_thought` finds its thought."""
        opening = self.opening
        if request.template_kwargs and self.opening_with is not None:
            opening = self.opening_with(request.template_kwargs)
        if self.decode is not None:
            return self.decode(opening, content)
        return open_thought(opening, without_leftover_tokens(content))

    async def _post(
        self, body: Mapping[str, Any], usage: Usage, *, is_optional: bool
    ) -> _Completion:
        """Send one request with the client's retries. Raises the same errors as `ask`.

        The rejection of an optional request does not count toward `max_repeated_errors`.
        """
        import openai  # noqa: PLC0415 - slow to import

        failure = None
        try:
            async with self._slots:
                fields = dict(body)
                if "max_tokens" in fields:
                    fields[self._limit_name] = fields.pop("max_tokens")
                response = await self._client.post(
                    "/chat/completions", body=fields, cast_to=httpx2.Response
                )
            sent = response.request
        except openai.APIError as error:
            failure = error
            sent = error.request
        retries = int(sent.headers["x-stainless-retry-count"])
        usage.requests += 1 + retries
        usage.retries += retries
        if failure is not None:
            if "max_tokens" in fields and _unsupported_field(failure) == "max_tokens":
                self._limit_name = COMPLETION_LIMIT
                usage.retries += 1
                return await self._post(body, usage, is_optional=is_optional)
            if isinstance(failure, openai.APIStatusError) and _exceeds_context(failure):
                log.info(
                    "%s: request too long: %s", self.name, quoted_body(failure.response, self.key)
                )
                raise ContextError from failure
            usage.failed += 1
            self._give_up(failure, is_optional=is_optional)
        self._unanswered.end()
        return _COMPLETION.validate_json(response.content)

    async def ask_until_parsed(
        self,
        requests: Iterable[ChatRequest],
        parse: Callable[[str], object],
        usage: Usage,
        *,
        give_up: bool = True,
        complete: bool = False,
    ) -> str:
        """Return the first reply that `parse` accepts, or else the last, without its reasoning.

        With `give_up`, too many consecutive unparsable replies stop the work. Raises `ContextError`
        if a reply ran out of context and cannot be parsed or, with `complete`, whenever a reply ran
        out of context, and `UnusableReplyError` if the last reply was unusable.
        """
        text = excerpt = ""
        failure = None
        for request in requests:
            try:
                reply = await self.ask(request, usage)
            except UnusableReplyError as error:
                failure = error
                excerpt = UNUSABLE_REPLIES[str(error)].removesuffix(".")
                continue
            failure = None
            text = split_thought(reply.text).answer
            is_parsed = parse(text) is not None
            if reply.out_of_context and (complete or not is_parsed):
                raise ContextError(text)
            if is_parsed:
                self._unread.end()
                return text
            usage.unparsable += 1
            excerpt = repr(reply.text[-MAX_QUOTED:])
            if reply.cut:
                excerpt += CUT_IN_THOUGHT if reply.is_cut_in_thought else " (truncated)"
        if give_up:
            sort = "replies in a row could not be parsed"
            self._unread.go_on(sort, excerpt, self.config.max_repeated_errors)
        if failure is not None:
            raise failure
        return text

    def _body(self, request: ChatRequest) -> dict[str, Any]:
        """Build the JSON body of a request, without the fields that `extra_body` sets to null."""
        sampling = request.sampling
        max_tokens = sampling.max_tokens
        if isinstance(self.config, ServedConfig):  # vLLM rejects a larger value.
            max_tokens = min(max_tokens, self.config.max_model_len)
        body: dict[str, Any] = {
            "model": self.model,
            "messages": openai_messages(request.messages),
            "temperature": sampling.temperature,
            "top_p": sampling.top_p,
            "max_tokens": max_tokens,
            **({} if request.seed is None else {"seed": request.seed}),
            **(self._defaults.fields or {}),
            **self.config.extra_body,
        }
        if request.tools:
            body["tools"] = list(request.tools)
        # OpenAI's API lacks these parameters, so they are sent under vLLM's names.
        if request.template_kwargs:
            configured = body.get("chat_template_kwargs") or {}
            body["chat_template_kwargs"] = {**configured, **request.template_kwargs}
        if sampling.top_k:
            body["top_k"] = sampling.top_k
        if sampling.repetition_penalty != 1.0:
            body["repetition_penalty"] = sampling.repetition_penalty
        if self.decode is not None or self._needs_special_tokens:
            body |= {"skip_special_tokens": False, "spaces_between_special_tokens": False}
        omitted = {name for name, value in self.config.extra_body.items() if value is None}
        body = {name: value for name, value in body.items() if name not in omitted}
        if COMPLETION_LIMIT in body:
            body["max_tokens"] = body.pop(COMPLETION_LIMIT)  # `_post` restores the name.
        return body

    def _give_up(self, error: openai.APIError, *, is_optional: bool) -> NoReturn:
        import openai  # noqa: PLC0415 - slow to import

        problem = str(error.__cause__ or error)
        if isinstance(error, openai.APIStatusError):
            status = error.status_code
            body = quoted_body(error.response, self.key)
            problem = f"status {status}: {body}"
            if status in REFUSED:
                # Dropping a sampling setting would change the results, so the user must choose it.
                if name := _unsupported_field(error):
                    body += f" (to leave it out, add `{name}: null` to the model's `extra_body`)"
                log.warning("%s: request rejected: %s", self.name, body)
                sort = f"requests in a row were rejected with status {status}"
                if not is_optional:
                    self._unanswered.go_on(sort, body, self.config.max_repeated_errors)
                raise ChatError(ENDPOINT_REFUSED) from error
            if status not in RETRIED and status < 500:
                raise ValueError(
                    f"models.{self.name}: the endpoint answered {status} ({body}); check "
                    "base_url, model and api_key_env"
                ) from error
        sort = f"requests in a row failed all {self.config.tries} attempts"
        self._unanswered.go_on(sort, problem, self.config.give_up_after)
        raise ChatError("endpoint_failed") from error

    async def close(self) -> None:
        """Close the connections. Call this on the event loop that used the model."""
        await self._client.close()


def quoted_body(response: httpx2.Response, key: str) -> str:
    """Return the start of a response for a message, without the API key that it may echo."""
    text = response.text if key in ("", NO_KEY) else response.text.replace(key, "***")
    return text[:MAX_QUOTED]


def _reasoning(choice: _Choice, tokens: _TokenCounts) -> str | None:
    """Return the thought that a server separated from the reply, or None if there was none."""
    message = choice.message
    if message.thought is not None:
        return message.thought
    details = tokens.completion_tokens_details or _CompletionCounts()
    # A reply that used up its tokens without any visible text has spent them on a thought.
    is_spent = choice.reason in TRUNCATED and not (message.text or message.tool_calls)
    return "" if details.reasoning_tokens or is_spent else None


def _exceeds_context(error: openai.APIStatusError) -> bool:
    """Return whether the server rejected a request because of its length."""
    if error.status_code not in REFUSED:
        return False
    return error.status_code == TOO_LARGE or bool(_OVERLONG.search(error.response.text))


def _unsupported_field(error: openai.APIError) -> str | None:
    """Return the field because of which the server rejected a request, if it names one."""
    import openai  # noqa: PLC0415 - slow to import

    if not isinstance(error, openai.APIStatusError) or error.status_code not in REFUSED:
        return None
    match = _UNSUPPORTED.search(error.response.text)
    return match[1] if match else None


def open_endpoint(name: str, config: EndpointConfig) -> ChatModel:
    """Connect to a model at an external endpoint."""
    key = NO_KEY
    if config.api_key_env is not None:
        if config.api_key_env not in os.environ:
            raise ValueError(f"{name}.api_key_env: {config.api_key_env} is not set")
        key = os.environ[config.api_key_env]
    return ChatModel(name, config.model, config.base_url, key, config)


def run_each[Item](
    call: Callable[[Item], Awaitable[None]],
    items: Sequence[Item],
    models: Iterable[ChatModel],
    most: int = MAX_COROUTINES,
) -> None:
    """Await `call` for each item, at most `most` at a time, and then close the models.

    The first exception cancels the remaining calls.
    """

    async def run() -> None:
        waiting = iter(items)

        async def work() -> None:
            for item in waiting:
                await call(item)

        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(min(most, len(items))):
                    group.create_task(work())
        except ExceptionGroup as problems:
            raise problems.exceptions[0] from None
        finally:
            for model in models:
                await model.close()

    asyncio.run(run())


def cost_of(usage: Mapping[str, int], config: EndpointConfig | ServedConfig) -> float:
    """Compute the price of a model's usage. Models that the shard serves are free."""
    if isinstance(config, ServedConfig):
        return 0.0
    prompt = usage["prompt_tokens"] * config.price_prompt
    return (prompt + usage["completion_tokens"] * config.price_completion) / 1e6
