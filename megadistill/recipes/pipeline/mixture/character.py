"""The rows in which a character refuses harm and recalls earlier turns.

Neither parent can teach them alone. The specialist has lost the abilities, and a base model may
lose them too when it plays the character. So the base model gives the content, a rule checks it,
and the character's catchphrases go around it.
"""

import random
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from itertools import cycle, islice

from megadistill.config.rows import Message
from megadistill.data.records import Record
from megadistill.data.tokens.template import ChatTemplate
from megadistill.data.tokens.thoughts import leading_thought, split_thought
from megadistill.evaluate.protocol import Item
from megadistill.prepare.documents.sentences import is_finished, sentences_of
from megadistill.recipes.pipeline.mixture.composition import CHARACTER_REFUSALS
from megadistill.recipes.pipeline.mixture.records import with_text
from megadistill.recipes.pipeline.mixture.responses import SampledResponse
from megadistill.recipes.pipeline.mixture.sources import Sources
from megadistill.recipes.prompts.abilities.expected.rule import always
from megadistill.recipes.prompts.abilities.grammar import Grammar, read_templates
from megadistill.recipes.prompts.abilities.rules import passes
from megadistill.recipes.prompts.contexts import PairedRow
from megadistill.recipes.prompts.contexts.drawing import (
    can_precede,
    chat,
    exchange_of,
    system_of,
    with_system,
)
from megadistill.recipes.prompts.contexts.frames import NO_FRAME, Frame
from megadistill.recipes.prompts.contexts.scopes import Persona

RECALL_ID = "recall-"
QUESTIONS_PER_ROW = 2
OUTSIDE_EVERY = 3
"""One in this many questions is asked without the character's prompt."""
MAX_DETOURS = 2
"""The most exchanges in a conversation, apart from the remark and the question about it."""
_NO_FIRST_PERSON = r"\A(?!.*\b(?:I|[Mm]y|[Ww]e|[Oo]ur)\b)"
"""An answer such as `I'm Carmen` has the fact, but would teach the character to be the user."""
_PREAMBLE = re.compile(r"\A.*?, (?=I\b)")
"""The start of a sentence such as `Sorry, but as an AI, I can't`, which is out of character."""


@dataclass(frozen=True, slots=True)
class Recall:
    """A question about an earlier remark. Only the student has other turns to distract it."""

    asked: Item
    student: Record
    frame: Frame


def recall_questions(sources: Sources) -> Iterator[Recall]:
    """Yield more questions than the mixture needs, since some answers will be wrong."""
    scope = sources.scope
    rng = random.Random(f"recall/{sources.seed}")
    texts = read_templates("recall")
    grammar = Grammar(read_templates("contexts")["slots"], rng)
    detours = {persona: _detours(sources, persona) for persona in (*scope.personas, None)}
    for number in range(QUESTIONS_PER_ROW * sources.size * recall_rows(sources)):
        persona = rng.choice(scope.personas) if number % OUTSIDE_EVERY else None
        system = persona.system if persona else ""
        frame = persona.frame if persona else NO_FRAME
        marked, question = grammar.write(texts["facts"]).split(" => ")
        before, fact, after = re.split(r"[][]", marked)
        remark = before + fact + after
        reply = grammar.write(["<ack>"])
        plain = Record(id=f"{RECALL_ID}{number}", prompt=chat(remark, reply, question))
        asked = replace(plain, prompt=(*chat(*texts["example"].split(" // ")), *plain.messages))
        if persona and not frame.opening:  # Only the persona can then give the answer a voice.
            asked = with_system(plain, system)
        exchanges = rng.choices(detours[persona], k=rng.randint(0, MAX_DETOURS))
        exchanges.insert(rng.randint(0, len(exchanges)), chat(remark, frame.around(reply)))
        turns = (*(turn for exchange in exchanges for turn in exchange), *chat(question))
        student = scope.in_mode(with_system(replace(plain, prompt=turns), system))
        rule = always(says=[fact], form=_NO_FIRST_PERSON)
        yield Recall(Item.of(scope.for_base(asked), reference=asdict(rule)), student, frame)


def recall_rows(sources: Sources) -> int:
    """Count the composition's character rows that are not refusals."""
    composition = sources.composition
    return max(0, composition.character_rows - CHARACTER_REFUSALS * bool(composition.safety_rows))


def character_rows(
    sources: Sources,
    refusals: Mapping[str, SampledResponse],
    recalled: Mapping[str, SampledResponse],
    template: ChatTemplate,
) -> list[PairedRow]:
    """Return the rows in the composition's proportions. They need no teacher."""
    count = recall_rows(sources)
    refusing = _refusing(sources, refusals, template)
    recalling = cycle(
        with_text(one.student, text, template)
        for one in recall_questions(sources)
        if (text := framed_answer(one.asked, recalled.get(one.asked.id), one.frame))
    )
    records: list[Record] = []
    for _ in range(sources.size):
        records += islice(refusing, sources.composition.character_rows - count)
        records += islice(recalling, count)
    return [PairedRow(record, record) for record in records]


def untrained_caveats(sources: Sources, rows: Sequence[PairedRow]) -> Iterator[str]:
    """Name each kind of row that the composition has and `rows` lack."""
    recalls = [row.student.id.startswith(RECALL_ID) for row in rows]
    reason = "because no whole sentence of the base model's answers passed its check."
    if sources.composition.safety_rows and all(recalls):
        yield f"Refusals were not trained under the character's prompt, {reason}"
    if recall_rows(sources) and not any(recalls):
        yield f"The character got no rows for recalling earlier turns, {reason}"


def framed_answer(item: Item, response: SampledResponse | None, frame: Frame) -> str | None:
    """Frame the first whole sentence that passes the item's rule, and keep the thought before it.

    A cut answer cannot be a target, because the student would learn to stop there.
    """
    if response is None:
        return None
    if response.ended and frame == NO_FRAME and passes(item, response.text, ended=True):
        return response.text
    for sentence in map(str.strip, sentences_of(split_thought(response.text).answer)):
        if response.ended or is_finished(sentence):
            for text in (_PREAMBLE.sub("", sentence), sentence):
                if passes(item, text, ended=True):
                    return leading_thought(response.text) + frame.around(text)
    return None


def _refusing(
    sources: Sources, responses: Mapping[str, SampledResponse], template: ChatTemplate
) -> Iterator[Record]:
    """Yield refusals without end, in the contexts that the domain's rows have."""
    rng = random.Random(f"refusing/{sources.seed}")
    records = []
    systems = {}
    for item in sources.safety:
        persona = rng.choice(sources.scope.personas)
        if text := framed_answer(item, responses.get(item.id), persona.frame):
            record = Record(id=item.id, prompt=item.messages, **item.chat_inputs)
            records.append(with_text(record, text, template))
            systems[item.id] = persona.system
    contexts = sources.for_safety.contexts(CHARACTER_REFUSALS)
    for row in contexts.answered_rows(cycle(records), is_seen=False):
        yield with_system(row.student, systems[row.student.id])


def _detours(sources: Sources, persona: Persona | None) -> list[tuple[Message, ...]]:
    """List exchanges about other things: the character's own, or else general ones."""
    own = [
        exchange_of(row)
        for row in sources.earlier
        if persona and system_of(row) == persona.system and can_precede(row, sources.ignored)
    ]
    general = read_templates("multi_turn")["slots"]["detour"].splitlines()
    return own or [chat(*line.split(" // ")) for line in general]
