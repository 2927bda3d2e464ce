"""Rewords an English question by rules that keep its meaning. They never see its answer."""

import re

from megadistill.data.split import stable_hash

MAX_WORDS = 60
_CAPITALIZED = r"(?!I\b)[A-Z\u00c0-\u00de][\w-]*(?:['\u2019][A-Z]\w+)?"
_NAME = rf"{_CAPITALIZED}(?>(?: (?:(?:de|del|da|van|von|bin|al) )?{_CAPITALIZED}| \d+)*)"
_AUXILIARY = r"(?:is|are|was|were|do|does|did|has|have|had|can|could|will|would|should|must)\b"
_PREPOSITION = r"(?:about|as|at|by|for|from|in|into|like|of|on|to|with)\b"
_ADVERBS = r"(?>(?:(?:(?!\w*ply\b|rely\b)\w{3,}ly|often|also|now|still|most|first|best|always) )*)"
_QUOTED = re.compile(
    r"""("[^"]*"|\u201c[^\u201d]*\u201d|`[^`]*`|(?<!\w)['\u2018].+?['\u2019](?!\w))"""
)
_OPENING = re.compile(
    r"(?:(?:can|could|would) you (?:please )?|please )?"
    r"(?:tell (?:me|us)|name|list|give(?: me)?|provide|share|mention|state|describe|explain) "
    r"(?=(?:the|a|an|some|one|two|three|another|about|more|wh\w+|how)\b)",
    re.IGNORECASE,
)
_WH = rf"(?:{_PREPOSITION} )?(?:what|which|who|when|where|why|how)\b"
_INVERTED = re.compile(
    rf"(?P<asked>(?:{_WH}(?: (?!that\b|who\b)[a-z]+){{0,4}}? )?)(?P<verb>{_AUXILIARY}) "
    rf"(?P<subject>(?:the (?:[a-z]+ )?)?{_NAME}) (?!(?:and|or|the)\b|{_PREPOSITION})"
    rf"(?P<adverbs>{_ADVERBS})(?P<next>[a-z]+)(?P<rest>(?: .*)?)"
)
_SECOND_QUESTION = re.compile(rf"(?:\band|\bor|,) (?:{_WH}|{_AUXILIARY})")
_VERBS = re.compile(
    r"(?:have|do|go|make|sell|write|live|work|play|use|own|run|lead|cost|weigh|hold|mean|come"
    r"|belong|offer|produce|provide|employ|speak|teach|study|focus|prefer|reside|contain|require"
    r"|include|explore|incorporate|manage|operate|serve|take|give|stand|\w{4,}ize)"
)
"""Words that are taken for the verb after a name. Any other may be a part of the subject."""
_PAST = {
    **{verb: f"{verb}ed" for verb in ("found", "publish", "join", "open", "start", "work", "play")},
    **{verb: f"{verb}d" for verb in ("receive", "release", "die", "live", "create", "move")},
    "win": "won",
    "write": "wrote",
    "make": "made",
    "grow": "grew",
    "begin": "began",
}
_FINITE = r"(?:[a-z]{3,}ed|wrote|won|made|built|led|owns|runs|leads|makes|manages|sells)"
_SYNONYMS = (
    *(("profession", "occupation"), ("professions", "occupations"), ("mainly", "primarily")),
    *(("predominantly", "mostly"), ("usually", "typically"), ("currently", "presently")),
    *(("famous", "well-known"), ("renowned", "celebrated"), ("notable", "noteworthy")),
    *(("full name", "complete name"), ("kind of", "type of"), ("kinds of", "types of")),
    *(("latest", "most recent"), ("date of birth", "birth date"), ("so far", "until now")),
    *(("birthplace", "place of birth"), ("largest", "biggest"), ("located", "situated")),
)
_SYNONYM = dict(_SYNONYMS) | {second: first for first, second in _SYNONYMS}
_REPLACEABLE = re.compile(rf"(?<![\w-])(an? )?({'|'.join(_SYNONYM)})(?![\w-])")
_QUESTION_WORDS = (
    (r"when and where\b", "on what date and in what place"),
    (r"where and when\b", "in what place and on what date"),
    (rf"where(?= {_AUXILIARY}.* (?:from|to)$)", "what place"),
    (rf"where(?= {_AUXILIARY})(?!.* from\b)", "in what place"),
    (r"when(?= (?:was|were|did)\b)", "at what date"),
    (rf"when(?= {_AUXILIARY})", "at what point"),
    (rf"why(?= {_AUXILIARY})", "for what reason"),
    (r"how many\b(?: of\b)?", "what number of"),
    (r"how often\b", "how frequently"),
    (r"how old\b", "what age"),
    (r"how long(?= (?:do|does|did|will)\b)", "how much time"),
    (rf"how(?= {_AUXILIARY})", "in what way"),
    (rf"(who|what)(?= {_FINITE} )(?!.* {_AUXILIARY})", r"\1 is it that"),
)
REQUESTS = ("I would like to know {}.", "Please let me know {}.", "I am trying to find out {}.")
LEAD_INS = ("Remind me, {}?", "I am curious: {}?", "As far as you know, {}?")


def reword(question: str) -> str | None:
    """Return another wording, or None if the rules could only add words around the question."""
    text = question.strip().rstrip("?. ")
    quotes = _QUOTED.findall(text)
    numbers = iter(range(len(quotes)))
    text = _QUOTED.sub(lambda _: f"QUOTED{next(numbers)}", text)
    has_sentences = re.search(r"[?!\n]|[a-z\d]{3}\. ", text)
    if has_sentences or len(text.split()) > MAX_WORDS or "QUOTED" in question:
        return None
    text = re.sub(r"\A(what|who|where|when)['\u2019]s\b", r"\1 is", text[:1].lower() + text[1:])
    if opening := _OPENING.match(text):
        clause: str | None = text[opening.end() :]
    elif re.match(f"{_WH}|{_AUXILIARY}", text):
        clause = _as_clause(_with_other_question_word(text))
    else:
        return None
    changed = _REPLACEABLE.sub(_synonym, clause or _with_other_question_word(text))
    if changed == text:
        return None
    frames = REQUESTS if clause else LEAD_INS
    framed = frames[stable_hash(question) % len(frames)].format(changed)
    return re.sub(r"QUOTED(\d+)", lambda match: quotes[int(match[1])], framed)


def _with_other_question_word(question: str) -> str:
    for pattern, replacement in _QUESTION_WORDS:
        if match := re.match(pattern, question):
            return match.expand(replacement) + question[match.end() :]
    return question


def _as_clause(question: str) -> str | None:
    """Turn a question into the object of "know", if its grammar is certain."""
    if _SECOND_QUESTION.search(question.split(" ", 5)[-1]):
        return None
    if match := re.fullmatch(r"(what|who) (is|are|was|were) (.+)", question):
        word, verb, phrase = match.groups()
        # In "What is the firm known for?", the rest of the question is not a noun phrase.
        is_whole = not re.search(rf" (?:{_PREPOSITION}|[a-z]+ed|doing|worth)$", phrase)
        is_definite = re.match(rf"(?:the|some) |{_NAME}['\u2019]s ", phrase)
        if re.fullmatch(rf"(?:the |an? )?(?:{_NAME}|[\w-]+)", phrase):
            return f"{word} {phrase} {verb}"
        if is_whole and is_definite:
            phrase = _with_other_possessive(phrase)
            # Without its verb, a question about the past would ask about the present.
            return phrase if word == "what" and verb in ("is", "are") else f"{word} {phrase} {verb}"
    if (match := _INVERTED.fullmatch(question)) is None:
        return _as_relative_clause(question)
    asked, verb, subject, adverbs, following, rest = match.groups()
    start = f"{asked or 'whether '}{subject}"
    if verb == "does" and _VERBS.fullmatch(following) and not re.match(" (and|or) ", rest):
        return f"{start} {adverbs}{_third_person(following)}{rest}"
    if verb == "did" and following in _PAST and not re.search(" (and|or) ", rest):
        return f"{start} {adverbs}{_PAST[following]}{rest}"
    is_participle = re.fullmatch(r"\w{2,}ed|born|known|written|won|been|built|made|an?", following)
    if verb in ("is", "are", "was", "were", "has", "have", "had") and is_participle:
        return f"{start} {verb} {adverbs}{following}{rest}"
    return None


def _as_relative_clause(question: str) -> str | None:
    """Turn "which firm makes tents" into "the firm that makes tents"."""
    verb = rf"(?:{_FINITE}|(?:is|was|are|were) (?:known|[a-z]+ed|the (?:most|[a-z]{{3,}}est)))"
    noun = rf"(?:[A-Z]\w+ )?(?!{_AUXILIARY}|of|else|\w+ly )[a-z]+"
    match = re.fullmatch(rf"(?:what|which) ({noun}) ({verb} (?!by|.*\b{_AUXILIARY}).+)", question)
    return f"the {match[1]} that {match[2]}" if match else None


def _with_other_possessive(phrase: str) -> str:
    """Swap "the capital of Peru" and "Peru's capital"."""
    noun = r"(?!(?:rest|number|kind|type|city|state)\b)[a-z]+(?: [a-z]+)?"
    if match := re.fullmatch(rf"the ({noun}) of ({_NAME}(?:['\u2019]s [a-z]+)?)", phrase):
        if "QUOTED" in phrase:
            return phrase
        return f"{match[2]}'{'' if match[2].endswith('s') else 's'} {match[1]}"
    if match := re.fullmatch(rf"({_NAME}(?:['\u2019]s [a-z]+)?)['\u2019]s ({noun})", phrase):
        # A surname alone may be a part of a term, as in "Parkinson's disease".
        return f"the {match[2]} of {match[1]}" if " " in match[1] else phrase
    return phrase


def _third_person(verb: str) -> str:
    irregular = {"have": "has", "study": "studies"}
    return irregular.get(verb) or verb + ("es" if verb.endswith(("o", "s", "ch")) else "s")


def _synonym(match: re.Match[str]) -> str:
    word = _SYNONYM[match[2]]
    article = "an " if word[0] in "aeio" else "a "
    return article + word if match[1] else word
