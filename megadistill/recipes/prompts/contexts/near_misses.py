"""Has the base model write near misses: requests in a domain's voice, but on other subjects.

The model finishes the first words of domain prompts. Results that still resemble the domain are
dropped, because the two teachers would compete for them.

Shape suffixes: P domain prompts, A those prompts followed by the written texts, F n-grams.
"""

import random
import re
from collections.abc import Sequence

import numpy as np

from megadistill.data.records import Record
from megadistill.data.tokens.tokenizer import chat_options
from megadistill.evaluate.respondent import Respondent
from megadistill.inference.requests import BatchRequest, SamplingParams
from megadistill.prepare.candidates import rejection_reason
from megadistill.prepare.user_turn import UserTurn

OPENING_TOKENS = (1, 2, 2, 3)
SAMPLING = SamplingParams(temperature=1.0, top_k=200, max_tokens=18)
SENTENCE_ENDS = ".?!\n\u3002\uff1f\uff01"
MIN_WORDS = 3
MAX_PROMPTS = 1000
MAX_CHARS = 200
"""The number of domain prompts that a text is compared with, and the compared start of each."""
NEIGHBORS = 5
OUTLIER_SHARE = 0.05
"""The share of the domain's own prompts that are as unlike the others as a near miss must be."""

_SENTENCE = re.compile(rf"[^{SENTENCE_ENDS}]+[{SENTENCE_ENDS}]")


def write_near_misses(
    model: Respondent, prompts: Sequence[str], attempts: int, seed: int
) -> list[str]:
    """Return up to `attempts` distinct near misses of one sentence each."""
    if not attempts:
        return []
    tokenizer = model.tokenizer
    options = chat_options(Record(id="", prompt=""), model.enable_thinking, model.date)
    try:
        turn = UserTurn(tokenizer, options)
    except ValueError:  # The template does not show where a request begins.
        return []
    rng = random.Random(f"near misses/{seed}")
    openings = [
        turn.chat_ids(prompt[:MAX_CHARS])[len(turn.prefix) :][: rng.choice(OPENING_TOKENS)]
        for prompt in rng.choices(prompts, k=attempts)
    ]
    last_ids = {end: tokenizer.encode(f"a{end}", add_special_tokens=False) for end in SENTENCE_ENDS}
    end_ids = [ids[-1] for end, ids in last_ids.items() if turn.text_of(ids[-1:]) == end]
    requests = [
        BatchRequest(
            key=key,
            token_ids=[*turn.prefix, *opening],
            seed=rng.getrandbits(31),
            stop_ids=(*turn.stop_ids, *end_ids),
        )
        for key, opening in enumerate(openings)
    ]
    texts = []
    for response in sorted(model.engine.generate(requests, SAMPLING), key=lambda one: one.key):
        text, _ = turn.read([*openings[response.key], *response.token_ids])
        sentence = _SENTENCE.match(text + "\n" * (response.finish_reason == "stop"))
        if sentence and rejection_reason(sentence[0], turn, MIN_WORDS) is None:
            texts.append(sentence[0].strip())
    return outside_domain(list(dict.fromkeys(texts)), prompts)


def outside_domain(texts: Sequence[str], prompts: Sequence[str]) -> list[str]:
    """Keep the texts that are less like the domain's prompts than nearly all of those are.

    Likeness is the cosine similarity of TF-IDF vectors of character n-grams, which needs no model
    and no word boundaries.
    """
    known = list(dict.fromkeys(prompt[:MAX_CHARS] for prompt in prompts))[:MAX_PROMPTS]
    if not texts or len(known) <= NEIGHBORS:
        return []
    from sklearn.feature_extraction.text import TfidfVectorizer  # noqa: PLC0415 - slow to import

    vectorizer = TfidfVectorizer(analyzer="char_wb", ngram_range=(2, 4), sublinear_tf=True)
    vectors_AF = vectorizer.fit_transform([*known, *texts])
    similarity_AP = (vectors_AF @ vectors_AF[: len(known)].T).toarray()
    np.fill_diagonal(similarity_AP, 0)
    likeness_A = np.sort(similarity_AP)[:, -NEIGHBORS:].mean(axis=1)
    limit = np.quantile(likeness_A[: len(known)], OUTLIER_SHARE)
    pairs = zip(texts, likeness_A[len(known) :], strict=True)
    return [text for text, likeness in pairs if likeness < limit]
