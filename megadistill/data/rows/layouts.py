"""Finds a row's prompt and answer, in the fields that the settings name or by detection.

Detection follows the dataset formats of OpenAI, TRL, ShareGPT, Alpaca, LLaMA-Factory, ms-swift,
verl, slime, Tinker, NeMo-RL and NeMo Gym. `sidecars` adds the fields that can accompany any
layout.
"""

import datetime
import re
from dataclasses import replace
from os.path import commonprefix
from typing import Any

from megadistill.config.data import RowsSource
from megadistill.config.rows import RowConfig, field_names
from megadistill.data.readers.files import BadRowError
from megadistill.data.readers.literals import parsed
from megadistill.data.records import ACCEPTED, Record
from megadistill.data.rows import responses_api
from megadistill.data.rows.begun_turns import opens_thought, take_prefill, take_rendered_prefill
from megadistill.data.rows.cells import (
    Cells,
    as_scalar,
    as_text,
    has_keys,
    is_blank,
    json_value,
    missing,
)
from megadistill.data.rows.chats import (
    ROLES,
    Turn,
    has_media,
    is_chat,
    is_dialogue,
    join_turns,
    read_turns,
)
from megadistill.data.rows.choices import read_choice, read_question, take_options
from megadistill.data.rows.drafts import Draft
from megadistill.data.rows.ground_truths import (
    GROUND_TRUTHS,
    LABEL,
    VERL,
    find_ground_truth,
    unwrapped,
)
from megadistill.data.rows.rankings import read_ranking
from megadistill.data.rows.rendered import Rendered, split_rendered, without_end
from megadistill.data.rows.structured_answers import (
    ALIASES,
    as_structure,
    is_unlabeled,
    json_text,
    lists_references,
    parts_text,
    references_in,
)
from megadistill.data.rows.tool_calls import is_call_list, read_calls
from megadistill.data.split import SPLIT_KEY

SHAREGPT = "conversations"
CHATS = ("messages", SHAREGPT, "conversation")
"""The fields that hold a whole chat, in order of precedence."""
PROMPTS = ("prompt", "question", "query", "problem", "instruction", "input", "extra_info.question")
"""The fields that hold a prompt, in order of precedence."""
CHOSEN = ("chosen", "preferred_output", "chosen_response", "chosen_messages")
REJECTED = ("rejected", "non_preferred_output", "rejected_response", "rejected_messages")
STEPS = "completions"
ANSWERS = (
    *("completion", STEPS, "answer", "response", "output", "solution", "target", "targets"),
    *("answer_key", "answerKey", "answers", VERL, "extra_info.answer"),
)
"""The fields that hold an answer, in order of precedence."""
REFERENCES = (
    *("golden_answers", "gold_answers", "correct_answers", "answers_spans", "references"),
    *("ground_truths", "reference", "ground_truth", "correct_answer", "final_answer"),
)
"""Other names of an answer. A pool detects only `ground_truth`, and pipelines detect them all."""
TEXTS = ("text", "content")
"""The fields that are the answer next to ms-swift's `query`, and otherwise plain text."""
POSITIONS = ("answer_idx", "answer_index", "label")
"""Common names of the field with the correct option's position, if there is no answer."""
LABELS = (
    *("label_text", "label_name", "label_names", "gold_label", "label", "labels"),
    *("intent", "intents", "class", "classes", "sentiment", "stance"),
)
"""Common names of the field with a text's class or classes, in order of precedence."""
REWRITES = (
    *("summary", "summaries", "highlights", "tldr", "abstract", "target_text", "output_text"),
    *("translation", "paraphrase", "simplification", "correction", "corrections", "corrected"),
    *("corrected_text", "sql", "reply", "tgt"),
)
"""Common names of the field with a text that is written from another."""
RATINGS = {"good": True, "desirable": True, "bad": False, "undesirable": False, "rejected": False}
"""The words in `label` that say whether an answer is good."""
_BESIDE_POSITION = ("options", "choices", "endings", "answers")
_CONTINUATIONS = ("completion", "response", "output")
"""The fields that hold what a model wrote after a prompt, as opposed to a final result."""
_TOKEN_IDS = ("input_ids", "token_ids", "tokens", "model_input")
_AS_PROMPT = "The text in {!r} is read as a prompt, not as an answer to train on."
_OTHER_CHAT = re.compile(r"\s*[<\[]\|.*[|>]assistant", re.DOTALL | re.IGNORECASE)
_GENERATION_PROMPT = re.compile(
    r"(?:[>|\uff5c]assistant(?:<?[|\uff5c][\w|]*>)*|\nassistant:|(?:\n|>|: )<think>)\s*\Z",
    re.IGNORECASE,
)
"""The end of a text that asks for an assistant turn in some prompt format."""
_CORRECT = re.compile(r"(correct|right|gold)_?(answer|option|choice)?_?(id|idx|index)?s?|labels")
"""Other names of the field that says which options are correct."""
_DEFAULTS = RowConfig(format="auto")
_SPEAKER = re.compile(r"\n\n(Human|Assistant): ?")


def read_source(cells: Cells, source: RowsSource) -> Draft:
    """Read a row by a source's `prompt`, `answer` and `options`, detecting what they leave open."""
    is_default = source.prompt == "prompt"
    cells.used.update(field_names(source.answer, source.options, source.context))
    # A table of rows in several layouts has empty cells for the fields of the other layouts.
    has_no_prompt = is_default and is_blank(cells.peek("prompt"))
    if is_default and (nested := _read_nested(cells)):
        draft = nested
    elif has_no_prompt and (
        "prompt" not in cells.values or cells.find((*CHATS, "question", "query", "instruction"))
    ):
        draft = _detect_prompt(cells, _DEFAULTS) or _read_text(cells)
    elif source.prompt in cells.values or cells.peek(source.prompt) is not None:
        draft = _read_prompt(cells, source.prompt)
    else:
        raise missing(cells.values, source.prompt)
    if source.answer is not None:
        is_label = source.answer == LABEL and not is_blank(cells.peek(LABEL))
        take_prefill(draft, cells, find_ground_truth(cells) or (LABEL if is_label else None))
        _set_answer(draft, cells, source.answer)
    else:
        _detect_answer(draft, cells, ANSWERS if is_default else ())
    if source.options and draft.is_question:
        draft.options = take_options(cells, source.options)
    elif source.options:
        cells.used.difference_update(field_names(source.options))
    return _with_split_prompt(draft, cells)


def read_format(cells: Cells, fields: RowConfig, *, prompt_only: bool = False) -> Draft:
    """Read a row in a named format. With `prompt_only`, its answer's field is not looked at."""
    return _with_split_prompt(_read_format(cells, fields, prompt_only=prompt_only), cells)


def _read_format(cells: Cells, fields: RowConfig, *, prompt_only: bool) -> Draft:
    kind = fields.format
    if kind == "messages" and fields.messages == "messages" and "messages" not in cells.values:
        kind = "auto"  # `messages` is the default format.
    if kind == "auto":
        return _detect(cells, fields, prompt_only=prompt_only)
    if kind == "messages":
        draft = _read_chat(cells, fields.messages, is_open=prompt_only)
        if not prompt_only:
            _detect_answer(draft, cells, (fields.answer, *ANSWERS))
        return draft
    if kind in ("choices", "medmcqa"):
        question, options = read_question(cells, fields)
        draft = _question(fields.question, question)
        draft.options = {} if fields.open_ended else options
        if not prompt_only and (choice := read_choice(cells, fields, options)):
            draft.turns.append(_assistant(choice))
            draft.answer_name = fields.answer
        return draft
    if kind == "instruction":
        draft = _read_instruction(cells, fields)
    else:
        draft = _question(fields.question, cells.text(fields.question, "empty_question"))
    if not prompt_only:
        _require_answer(draft, cells, fields.output if kind == "instruction" else fields.answer)
    return draft


def _with_split_prompt(draft: Draft, cells: Cells) -> Draft:
    """Split a prompt that is already in a prompt format, and may include its answer, into turns."""
    is_wrapped = _is_lone_message(draft)
    is_text = (draft.is_question or is_wrapped) and not draft.options
    if not is_text or cells.settings.text_format == "plain":
        return draft
    question, *answers = draft.turns
    text = question["content"]
    rendered = split_rendered(text, cells.settings.text_pattern)
    if is_wrapped and not (rendered and rendered.markup == "tokens" and rendered.is_open):
        _note_unknown_format(text, draft.name, cells)
        return draft
    if rendered is None and draft.answer_name == "completion" and len(answers) == 1:
        # The completion may begin with the assistant's marker.
        whole = split_rendered(text + answers[0]["content"], cells.settings.text_pattern)
        if whole and whole.is_certain and str(whole.turns[-2]["content"]) in text:
            return _with_turns(draft, whole, [_assistant(whole.answer)], cells)
    if rendered is None and draft.name in TEXTS and _OTHER_CHAT.match(text):
        why = (
            f"has a chat in {draft.name!r} whose format is not known. Give its turns as "
            "`messages`, or describe the format in `text_format`"
        )
        raise BadRowError("unknown_format", why)
    if rendered is None or not _is_example(rendered, draft, cells):
        _note_unknown_format(text, draft.name, cells)
        return draft
    return _with_rendered(draft, rendered, cells)


def _with_rendered(draft: Draft, rendered: Rendered, cells: Cells) -> Draft:
    """Replace a formatted text with its turns, its prefill and its thinking mode."""
    question, *answers = draft.turns
    text = question["content"]
    if rendered.turns_thinking_off:
        draft.variables["enable_thinking"] = False
    is_continued = bool(answers) and draft.answer_name in (*_CONTINUATIONS, *CHOSEN)
    if not is_continued and take_rendered_prefill(draft, cells, rendered):
        rendered = replace(rendered, turns=(*rendered.turns[:-1], _assistant("")))
    if answers:
        rendered = _completed(rendered, text, answers[0]["content"], draft.answer_name)
        answers[0]["content"] = rendered.answer
    elif rendered.answer:
        answers = [_assistant(rendered.answer)]
    return _with_turns(draft, rendered, answers, cells)


def _is_lone_message(draft: Draft) -> bool:
    """Return whether `prompt` is one user turn, in which verl's scripts wrap a formatted prompt."""
    if draft.name != "prompt" or draft.is_question or draft.prefill:
        return False
    roles = [turn["role"] for turn in draft.turns]
    return roles == ["user"] or (roles == ["user", "assistant"] and draft.answer_name is not None)


def _note_unknown_format(text: str, name: str, cells: Cells) -> None:
    """Note a user's turn that seems to be in a prompt format, although it could not be split."""
    if _GENERATION_PROMPT.search(text[-80:]):
        cells.notes.append(
            f"Some prompts in {name!r} seem to be formatted already, and the chat template is "
            "applied to them again. Give their turns as a chat, or describe the format in "
            "`text_format`. If that is intended, set `text_format: plain`."
        )


def _with_turns(draft: Draft, rendered: Rendered, answers: list[Turn], cells: Cells) -> Draft:
    cells.notes = [note for note in cells.notes if note != _AS_PROMPT.format(draft.name)]
    cells.notes.append(
        f"The text in {draft.name!r} is already in a prompt format, so it is split into turns. To "
        "keep it whole, set `text_format: plain`."
    )
    turns = [dict(turn) for turn in rendered.turns[:-1]]
    return replace(
        draft,
        turns=turns + answers,
        is_question=False,
        num_context=draft.num_context and len(turns),
        rendered=rendered,
    )


def _is_example(rendered: Rendered, draft: Draft, cells: Cells) -> bool:
    """Tell a formatted example from a prompt that quotes a dialogue, such as one to rate.

    Token markers always make it an example, and so do unambiguous headings in a `text`. Otherwise,
    a different answer, label or summary beside the text shows that it is only quoted.
    """
    is_text = draft.name.lower() in TEXTS
    if rendered.markup == "tokens" or (rendered.is_certain and is_text):
        return True
    is_request = draft.name in PROMPTS[1:]
    if not rendered.answer:
        return rendered.markup != "labels" and not is_request
    if len(draft.turns) > 1:
        return rendered.answer == without_end(draft.turns[1]["content"]).strip()
    if rendered.is_certain:
        return not is_request
    names = (*ANSWERS, *LABELS, *REWRITES)
    labels = [
        str(value).strip() for name, value in cells.values.items() if str(name).lower() in names
    ]
    return is_text and (not labels or rendered.answer in labels)


def _completed(rendered: Rendered, prompt: str, answer: str, name: str | None) -> Rendered:
    """Give a rendered prompt the answer from the field `name`, which may continue its last turn."""
    body = without_end(answer)
    gaps = dict(rendered.gaps)
    before = rendered.prompt
    is_begun = name == "completion" and rendered.is_open
    if end := answer[len(body) :].rstrip():
        gaps["assistant>end"] = end
    if not rendered.answer:
        space = body.removesuffix(body.lstrip())
        gaps["user>assistant"] = gaps.get("user>assistant", "") + space
        before += space
    elif (is_begun or rendered.answer == "<think>") and body.strip() not in rendered.answer:
        body = prompt[len(before) :] + body
    turns = (*rendered.turns[:-1], _assistant(body.lstrip()))
    return replace(rendered, turns=turns, gaps=gaps, prompt=before)


def _detect(cells: Cells, fields: RowConfig, *, prompt_only: bool) -> Draft:
    """Read a row in the format `auto`."""
    draft = _read_nested(cells) or _detect_prompt(cells, fields, is_open=prompt_only)
    if draft is None:
        for name in (fields.question, fields.instruction):
            if name in cells.values:
                cells.text(name, "empty_question")
        draft = _read_text(cells, fields.question if fields.format == "auto" else fields.messages)
    if prompt_only:
        take_prefill(draft, cells, find_ground_truth(cells))
        return draft
    own = {fields.question: fields.answer, fields.instruction: fields.output}.get(draft.name)
    takes_own = draft.is_question and not (cells.for_rewards and cells.find(GROUND_TRUTHS))
    if own and takes_own and cells.find((own,)) and _is_answer(cells.peek(own), own):
        _set_answer(draft, cells, own)
        return draft
    _detect_answer(draft, cells, (own or fields.answer, fields.answer, *ANSWERS))
    if own and draft.is_question and len(draft.turns) == 1 and not draft.is_structured:
        _require_answer(draft, cells, own)  # These two formats have an answer.
    return draft


def _read_nested(cells: Cells) -> Draft | None:
    """Read a NeMo Gym request or a ranking, whose other fields may only repeat parts of it."""
    if responses_api.REQUEST in cells.values and cells.find((responses_api.INPUT,)):
        return _read_request(cells)
    ranking = read_ranking(cells)
    if ranking is None:
        return None
    return Draft(
        ranking.name,
        ranking.prompt + ranking.best,
        answer_name=ranking.name,
        num_context=len(ranking.prompt),
        is_bad=not ranking.best,
    )


def _read_request(cells: Cells) -> Draft:
    name = responses_api.INPUT
    value = cells.require(name)
    cells.used.add(responses_api.REQUEST)
    is_text = isinstance(value, str) and not is_chat(parsed(value))
    chat = [{"role": "user", "content": value}] if is_text else value
    draft = _read_chat(cells, name, is_open=True, chat=chat)
    responses_api.add_instructions(draft.turns, f"{responses_api.REQUEST}.instructions", cells)
    draft.variables = responses_api.read_variables(cells)
    asked = "\n".join(turn["content"] for turn in draft.turns)
    texts = {key: cells.peek(key) for key in PROMPTS}
    cells.used.update(key for key, text in texts.items() if isinstance(text, str) and text in asked)
    return draft


def _detect_prompt(cells: Cells, fields: RowConfig, *, is_open: bool = True) -> Draft | None:
    if name := cells.find((fields.messages, SHAREGPT)):
        return _read_chat(cells, name, is_open=is_open)
    pairs = {fields.question: fields.answer, fields.instruction: fields.output}
    complete = [name for name, answer in pairs.items() if cells.peek(answer) is not None]
    name = cells.find(complete)
    if name is None and isinstance(parsed(cells.peek("conversation")), list):
        return _read_chat(cells, "conversation", is_open=is_open)
    name = name or cells.find((fields.question, fields.instruction, *PROMPTS))
    has_only_input = name == fields.instruction_input and fields.instruction in cells.values
    if has_only_input or (name == fields.instruction and not is_chat(cells.peek(name))):
        return _read_instruction(cells, fields)
    if name == fields.question and not isinstance(cells.peek(name), list):
        return _question(fields.question, cells.text(fields.question, "empty_question"))
    if name is not None:
        return _read_prompt(cells, name)
    if name := cells.find(CHOSEN):
        return _read_implicit_prompt(cells, name)
    if empty := [name for name in CHATS if cells.peek(name) == []]:
        return _read_chat(cells, empty[0], is_open=is_open)
    return None


def _read_chat(cells: Cells, name: str, *, is_open: bool, chat: Any = None) -> Draft:
    """Read the chat in the field `name`. `chat` is its value, if that is already parsed."""
    turns = read_turns(chat or cells.require(name), name, cells)
    if not turns:
        raise BadRowError("no_answer", f"has no turns in {name!r}")
    return Draft(name, turns, is_open=is_open)


def _read_prompt(cells: Cells, name: str) -> Draft:
    """Read a field that holds text or a chat."""
    if name in (responses_api.REQUEST, responses_api.INPUT):
        return _read_request(cells)
    value = cells.take(name)
    chat = parsed(value)
    if has_keys(chat, "messages") and name == "input":  # OpenAI's preference format.
        return _read_chat(cells, f"{name}.messages", is_open=True)
    if isinstance(value, list) or (isinstance(chat, list) and (is_chat(chat) or name in CHATS[1:])):
        draft = _read_chat(cells, name, is_open=True, chat=chat)
        if name == "input":  # A request of the Responses API.
            responses_api.add_instructions(draft.turns, "instructions", cells)
        return draft
    if not isinstance(value, str) or is_blank(value):
        raise BadRowError("empty_question", f"has no text or chat messages in {name!r}")
    if name != "messages" and is_chat(chat := parsed(cells.peek("messages"))):
        # `refine` writes a chat twice: as `messages`, and as a transcript in `question`.
        try:
            turns = read_turns(chat, "messages", Cells(cells.values, is_padded=cells.is_padded))
        except BadRowError:
            return _question(name, value)
        if Record(id="", prompt=tuple(turns)).question == value:
            cells.used.add("messages")
            if len(turns) > 1:
                return Draft("messages", turns)
    return _question(name, value)


def _read_instruction(cells: Cells, fields: RowConfig) -> Draft:
    names = (fields.instruction, fields.instruction_input)
    parts = [input_text(cells.take(name), name) for name in names if not is_blank(cells.peek(name))]
    if not parts:
        raise BadRowError("empty_question", f"has no text in {fields.instruction!r}")
    return _question(fields.instruction, cells.settings.input_separator.join(parts))


def input_text(value: Any, name: str) -> str:
    """Return a part of a prompt as text. An object, such as a record to describe, becomes JSON."""
    if not isinstance(value, dict | list) or is_dialogue(value) or has_media(value):
        return as_text(value, name)
    text = parts_text(value)
    return json_text(value) if text is None else text


def _read_implicit_prompt(cells: Cells, name: str) -> Draft:
    """Read a preference row whose prompt is the start of both `chosen` and `rejected`."""
    value = parsed(cells.peek(name))
    if isinstance(value, list):
        return _read_chat(cells, name, is_open=True)
    text = as_text(cells.take(name), name)
    before, *pieces = _SPEAKER.split(text)
    if pieces and not before.strip():  # A transcript, as in Anthropic's HH-RLHF.
        pairs = zip(pieces[::2], pieces[1::2], strict=True)
        return Draft(name, read_turns([{"from": a, "value": b} for a, b in pairs], name, cells))
    rejected = as_text(cells.peek(cells.find(REJECTED) or "rejected") or "", "rejected")
    shared = commonprefix([text, rejected])  # noqa: RUF071 - these are not paths
    # The prompt ends before the first word that differs.
    end = max(shared.rfind(" "), shared.rfind("\n"))
    prompt = shared[:end] if end > 0 else "" if shared.isascii() else shared
    if is_blank(prompt):
        why = (
            f"has no prompt: there is no `prompt` field, and {name!r} and 'rejected' share no start"
        )
        raise BadRowError("empty_question", why)
    draft = _question(name, prompt)
    draft.turns.append(_assistant(text[len(prompt) :]))
    return draft


def _read_text(cells: Cells, expected: str = "prompt") -> Draft:
    """Read a row that has no prompt field, as in TRL's language modeling format."""
    name = cells.find(TEXTS)
    if name is None:
        for empty in (expected, *PROMPTS, *TEXTS, *CHATS):
            if empty in cells.values and empty not in cells.used:
                raise BadRowError("empty_question", f"has no text in {empty!r}")
        if responses_api.REQUEST in cells.values:
            why = (
                f"has no turns in {responses_api.INPUT!r}. If its NeMo Gym agent writes the prompt "
                "from other fields, add the prompt to the rows or name its field in the settings"
            )
            raise BadRowError("empty_question", why)
        if tokenized := cells.find(_TOKEN_IDS):
            why = (
                f"has tokens in {tokenized!r}, but no prompt as text. Rows are tokenized with the "
                "student's chat template, so save their turns as `messages`"
            )
            raise BadRowError("missing_fields", why)
        error = missing(cells.values, expected)
        known = ", ".join(name for name in (*CHATS, *PROMPTS, *CHOSEN, *TEXTS) if "." not in name)
        why = (
            f"{error.why}. Name the prompt's field in the settings, or rename it to one of {known}"
        )
        raise BadRowError(error.reason, why)
    cells.notes.append(_AS_PROMPT.format(name))
    return _read_prompt(cells, name)


def _detect_answer(draft: Draft, cells: Cells, names: tuple[str, ...]) -> None:
    """Add the chosen answer, or else the first of `names`, unless the chat has its own answer.

    A ground truth comes last, unless the answer is only a reference for rewards.
    """
    if draft.answer_name is not None:
        return
    truth = _find_truth(draft, cells) if names else None
    if not cells.find(("completion", *CHOSEN)):
        given = (name for name in names if name not in _CONTINUATIONS and cells.find((name,)))
        is_answered = bool(draft.turns) and draft.turns[-1]["role"] == "assistant"
        take_prefill(draft, cells, truth or (next(given, None) if is_answered else None))
    if truth and truth != LABEL and cells.for_rewards:
        _set_answer(draft, cells, truth)
        return
    _detect_written_answer(draft, cells, names)
    if truth and draft.answer_name is None and draft.turns[-1]["role"] != "assistant":
        draft.is_ground_truth = True
        _set_answer(draft, cells, truth)


def _find_truth(draft: Draft, cells: Cells) -> str | None:
    """Return the field with the ground truth, unless it holds what only a custom reward can use."""
    name = cells.find(GROUND_TRUTHS) or _find_label(draft, cells)
    if name is None:
        return None
    value = cells.peek(name)
    is_other = has_media(value) or (is_dialogue(value) and not _is_answer(value, name))
    return None if is_other else name


def _find_label(draft: Draft, cells: Cells) -> str | None:
    """Return `label` if it is slime's ground truth, and not a rating or an option's position."""
    if not cells.find((LABEL,)) or not draft.turns:
        return None
    others = (*LABELS, *_BESIDE_POSITION, *ANSWERS, *REFERENCES)
    if cells.find(name for name in others if name != LABEL):
        return None
    is_answered = draft.turns[-1]["role"] == "assistant"
    value = cells.peek(LABEL)
    is_rating = isinstance(as_scalar(value), bool) or str(value).lower() in RATINGS
    if draft.name == "prompt":
        return None if is_rating and (is_answered or "completion" in cells.values) else LABEL
    if draft.name == "text" and draft.is_question:  # slime's default field, as a formatted prompt.
        rendered = split_rendered(draft.turns[0]["content"])
        is_formatted = rendered is not None and rendered.markup == "tokens"
        is_prompt = rendered and (not rendered.answer or opens_thought(rendered.answer))
        return LABEL if is_formatted and is_prompt else None
    if is_answered:
        is_open = opens_thought(draft.turns[-1]["content"])
    else:  # A label may also classify a conversation whose earlier answers are to be trained on.
        is_open = cells.for_rewards or all(turn["role"] != "assistant" for turn in draft.turns)
        # There is no answer to rate, unless `prepare` or `refine` has removed a bad one.
        is_rating &= not cells.for_rewards or SPLIT_KEY in cells.values or "answer" in cells.values
    return LABEL if draft.name == "messages" and is_open and not is_rating else None


def _detect_written_answer(draft: Draft, cells: Cells, names: tuple[str, ...]) -> None:
    is_answered = bool(draft.turns) and draft.turns[-1]["role"] == "assistant"
    chosen = cells.find(CHOSEN)
    is_answer = chosen is not None and not isinstance(as_scalar(cells.peek(chosen)), int | float)
    if chosen and is_answer and (not is_answered or cells.find(REJECTED)):
        _set_answer(draft, cells, chosen)
    elif is_answered and draft.name == "prompt" and is_chat(parsed(cells.peek("completion"))):
        start = draft.turns[-1]  # In TRL, the completion continues the prompt's last turn.
        del draft.turns[-1]
        _set_answer(draft, cells, "completion")
        index = draft.num_context
        draft.turns[index] = join_turns(start, draft.turns[index], cells)
    elif not is_answered and names and (output := _find_output(draft, cells)):
        _set_answer(draft, cells, output)
    elif not is_answered and names:
        for name in (*names, *TEXTS) if draft.name == "query" else names:
            if cells.find((name,)) and _is_answer(cells.peek(name), name):
                _set_answer(draft, cells, name)
                break
            if f"{name}_fields" in cells.values and cells.find((f"{name}_fields",)):
                _set_answer(draft, cells, name)  # An answer that only calls tools has no text.
                break
        else:  # A text takes precedence over a list or an object in any of the fields.
            if found := next((n for n in names if _is_structured_answer(cells, n)), None):
                _set_answer(draft, cells, found)
                draft.is_structured = True


def _find_output(draft: Draft, cells: Cells) -> str | None:
    """Return the field with the Responses API items that answer a request."""
    if draft.name == responses_api.INPUT:
        return cells.find(responses_api.OUTPUTS)
    is_request = draft.name == "input" and not draft.is_question
    return "output" if is_request and _has_items(cells.peek("output")) else None


def _has_items(value: Any) -> bool:
    return isinstance(items := parsed(value), list) and any(map(responses_api.is_item, items))


def _is_structured_answer(cells: Cells, name: str) -> bool:
    value = cells.peek(name)
    if (
        name == STEPS
        or name in cells.used
        or not isinstance(value, list | dict)
        or has_media(value)
    ):
        return False
    if is_dialogue(value):
        return isinstance(value, dict) and _is_answer([value], name)
    correct = (key for key in cells.values if _CORRECT.fullmatch(str(key).lower()))
    if name == "answers" and isinstance(value, list) and cells.find((*POSITIONS, *correct)):
        return False  # These are the options of a multiple-choice question.
    return bool(value) or name != "completion"


def _is_answer(value: Any, name: str) -> bool:
    if name == STEPS:
        return isinstance(steps := parsed(value), list) and all(isinstance(s, str) for s in steps)
    if isinstance(value, list) and is_chat(value):
        last = parsed(value[-1])
        role = str(last.get("role") or last.get("from")).lower()
        return ROLES.get(role) not in ("user", "system", None)
    return isinstance(value, str | int | float | datetime.date)


def _require_answer(draft: Draft, cells: Cells, name: str) -> None:
    if not cells.find((f"{name}_fields",)) and not isinstance(cells.peek(name), list | dict):
        cells.text(name, "empty_answer")
    _set_answer(draft, cells, name)


def _set_answer(draft: Draft, cells: Cells, name: str) -> None:
    """Make the field `name` the answer, in place of a chat's own final assistant turn."""
    turns = draft.turns
    if turns and turns[-1]["role"] == "assistant":
        own = turns.pop()
        if own["content"] != cells.peek(name) and name not in CHOSEN:
            cells.notes.append(f"{name!r} replaces the last assistant turn of {draft.name!r}.")
    draft.is_open = True
    draft.answer_name = name
    draft.is_ground_truth |= name in GROUND_TRUTHS
    answer = _read_answer(draft, cells, name)
    if answer and answer[0]["role"] in ("system", "user"):  # The field repeats the prompt.
        has_own_system = answer[0]["role"] == "system"
        turns[:] = [turn for turn in turns[:1] if turn["role"] == "system" and not has_own_system]
        draft.is_question = False
    elif name in ("completion", *CHOSEN, *responses_api.OUTPUTS):  # The prompt has no loss.
        draft.num_context = len(turns)
    turns += answer


def _read_answer(draft: Draft, cells: Cells, name: str) -> list[Turn]:
    """Read an answer field in any form. `NAME_fields` holds the turn's other keys."""
    value = cells.take(name)
    structure = parsed(value)
    if name in responses_api.OUTPUTS and isinstance(structure, list | dict):
        cells.used.add(name.partition(".")[0])
        draft.is_bad |= _is_failed_rollout(cells)
        return read_turns(responses_api.output_items(structure), name, cells)
    if name == "output" and not draft.is_question and _has_items(value):
        return read_turns(structure, name, cells)
    # An answer may be JSON text that happens to have a `role`, so text counts only in these fields.
    if is_dialogue(structure if name in ("completion", *CHOSEN, *REJECTED) else value):
        return read_turns(structure, name, cells)
    if cells.settings.answer_form == "calls" and is_call_list(structure):
        draft.call_text = (
            value
            if isinstance(value, str)
            else json_text(json_value(value, is_padded=cells.is_padded))
        )
        draft.is_structured = not isinstance(value, str)
        return [_assistant("") | {"tool_calls": read_calls(value, name, is_padded=cells.is_padded)}]
    if name == STEPS and _is_answer(value, name):
        labels = parsed(cells.take("labels"))
        draft.is_bad = isinstance(labels, list) and not all(map(as_scalar, labels))
        value = "\n".join(structure)
    texts = _read_references(draft, cells, name, value) or [""]
    turn = _assistant(texts[0]) | ({ACCEPTED: texts} if len(texts) > 1 else {})
    others = parsed(cells.take(f"{name}_fields"))
    if isinstance(others, dict) and not all(map(is_blank, others.values())):
        return read_turns([others | turn], f"{name}_fields", cells)
    # An empty CSV cell counts as a missing answer.
    return [] if is_blank(texts[0]) else [turn]


def _is_failed_rollout(cells: Cells) -> bool:
    reward = as_scalar(cells.peek("reward"))
    is_failed = isinstance(reward, int | float) and reward <= 0
    if is_failed:
        cells.notes.append(
            "Rollouts with a 'reward' of 0 or less are taken to have a bad answer. To train on "
            "them, list that field in `ignore`."
        )
    return is_failed


def _read_references(draft: Draft, cells: Cells, name: str, value: Any) -> list[str]:
    """Return the correct answers as texts, of which the first is trained on. There may be none."""
    form = cells.settings.answer_form
    form = "json" if form == "calls" else form  # Such as `[]`, where no tool is to be called.
    if value is None:
        return []
    if is_unlabeled(value, cells.settings.unlabeled or ()):
        cells.notes.append(f"Rows with {value!r:.40} in {name!r} are unlabeled and have no answer.")
        return []
    if (draft.is_ground_truth or name == LABEL) and form is None and not has_media(value):
        value = unwrapped(value, name, cells)
    structure = None if has_media(value) else as_structure(value, form)
    kind = VERL if draft.is_ground_truth else name  # The name decides how a list is read.
    draft.is_structured = structure is not None
    if structure is None:
        texts = [as_text(value, name)]
    elif (references := references_in(structure, kind, form)) is None:
        return [json_text(structure)]
    else:
        texts = references
        if not texts:
            cells.notes.append(f"Rows without a reference in {name!r} have no answer.")
    is_guess = form is None and isinstance(structure, list) and not lists_references(name)
    if is_guess and len(texts) > 1:
        cells.notes.append(
            f"A list in {name!r} is read as several references, any of which is correct. If the "
            "answer is the whole list, set `answer_form: json`."
        )
    if texts and not is_blank(texts[0]) and (alias := cells.find(ALIASES)):
        aliases = parsed(cells.peek(alias))
        if isinstance(aliases, list) and all(isinstance(text, str) for text in aliases):
            cells.used.add(alias)
            texts = list(dict.fromkeys([*texts, *(text for text in aliases if text.strip())]))
    return texts


def _question(name: str, text: str) -> Draft:
    return Draft(name, [{"role": "user", "content": text}], is_question=True)


def _assistant(text: str) -> Turn:
    return {"role": "assistant", "content": text}
