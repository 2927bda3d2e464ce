"""Plays episodes through a chat server, which renders the messages again for every turn."""

import json
from asyncio import wrap_future
from collections.abc import Sequence
from dataclasses import replace
from itertools import count

from megadistill.config.rows import Message
from megadistill.data.tokens.thoughts import split_thought
from megadistill.data.tokens.tool_parsers import unparsed_calls
from megadistill.evaluate.episodes.transcripts import (
    OPEN_EPISODES,
    PlayArguments,
    Transcript,
    missing_row,
    scored_row,
)
from megadistill.evaluate.generating import Draw
from megadistill.inference.blocks import Blocks
from megadistill.inference.chat import (
    EMPTY_REPLY,
    ChatError,
    ChatModel,
    ContextError,
    Usage,
    run_each,
)
from megadistill.inference.environments.pool import EnvironmentPool, Episode
from megadistill.inference.environments.protocol import Reply
from megadistill.inference.environments.trajectory import Turn
from megadistill.inference.requests import ChatRequest, ChatResponse, calls_of
from megadistill.inference.rollout.seeds import seed_for


def play_remotely(
    arguments: PlayArguments,
    chat: ChatModel,
    pool: EnvironmentPool,
    draws: Sequence[Draw],
    blocks: Blocks,
) -> None:
    """Play the episodes that `blocks` lacks. A failed request gives a missing score."""

    async def play(position: int) -> None:
        draw = draws[position]
        episode = pool.start(draw.item.messages, draw.item.reference, draw.seed)
        usages: list[Usage] = []
        try:
            transcript = await _converse(arguments, chat, draw, episode, usages)
        except ChatError as error:
            episode.abort()
            blocks.add(position, missing_row(draw.item, str(error)), failed=True)
        else:
            row = scored_row(draw.item, transcript)
            if is_silent := all(usage.failed for usage in usages):  # The server may be at fault.
                row["hole"] = EMPTY_REPLY
            blocks.add(position, row, failed=is_silent or transcript.result.error is not None)

    run_each(play, blocks.missing(), [chat], OPEN_EPISODES * chat.config.concurrency)


async def _converse(
    arguments: PlayArguments, chat: ChatModel, draw: Draw, episode: Episode, usages: list[Usage]
) -> Transcript:
    """Play one episode, and append the usage of each turn to `usages`."""
    opening = await wrap_future(episode.opening)
    messages: list[Message] = []
    reply = Reply()
    for number in count():
        room = arguments.sampling.max_tokens - _length(usages)
        if reply.end or room <= 0:
            break
        request = ChatRequest(
            messages=[*opening.messages, *map(_with_valid_calls, messages), *reply.messages],
            sampling=replace(arguments.sampling, max_tokens=min(arguments.max_turn_tokens, room)),
            seed=seed_for(draw.seed, number, draw.item.id),
            tools=opening.tools,
            template_kwargs=draw.item.template_kwargs,
        )
        usages.append(Usage())
        try:
            response = await chat.ask(request, usages[-1])
        except ContextError:
            if not messages:
                raise
            break
        except ChatError as error:
            if str(error) != EMPTY_REPLY:
                raise
            response = ChatResponse(text="", cut=False)  # Models often say nothing after a tool.
        turn = _turn_of(response, has_tools=bool(opening.tools))
        messages += [*reply.messages, turn.message]
        reply = await wrap_future(episode.send(turn.text, turn.calls))
    return Transcript(
        opening=opening,
        messages=messages,
        last_turn=turn,
        num_tokens=sum(usage.completion_tokens for usage in usages),
        end=reply.end,
        result=await wrap_future(episode.finish()),
    )


def _length(usages: Sequence[Usage]) -> int:
    """Count the tokens from the opening to the end of the last turn, as the server reports them."""
    if not usages:
        return 0
    rendered = usages[-1].prompt_tokens - usages[0].prompt_tokens + usages[-1].completion_tokens
    # A template may drop earlier thoughts from the prompt.
    return max(rendered, sum(usage.completion_tokens for usage in usages))


def _turn_of(response: ChatResponse, *, has_tools: bool) -> Turn:
    split = split_thought(response.text)
    calls = (response.tool_calls or unparsed_calls(response.text)) if has_tools else ()
    thought = split.thought if response.reasoning is None else response.reasoning
    return Turn(text=split.answer, calls=calls, thought=thought, is_cut=response.cut)


def _with_valid_calls(message: Message) -> Message:
    """Drop the arguments of malformed calls, because servers reject them in a request."""
    calls = []
    for call in calls_of(message):
        arguments = json.dumps({} if call.is_malformed else call.arguments, ensure_ascii=False)
        arguments = arguments.encode(errors="replace").decode()
        calls.append({"function": {"name": call.name or "unknown", "arguments": arguments}})
    return {**message, "tool_calls": calls} if calls else message
