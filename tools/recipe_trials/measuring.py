"""Measures the model of a trial by its greedy answers to validation items."""

from dataclasses import replace
from itertools import cycle
from statistics import fmean

import torch

from megadistill.evaluate.abilities.refusals import is_objection, refuses_harm
from megadistill.evaluate.abilities.validation import MAX_ITEMS, validation_items
from megadistill.evaluate.conversations import CHECKS
from megadistill.evaluate.conversations.items import build_items, reference_of
from megadistill.evaluate.conversations.rules import judge
from megadistill.evaluate.conversations.sizes import ANSWER_LIMITS
from megadistill.evaluate.conversations.style import DomainStyle
from megadistill.evaluate.matching import choose_metric
from megadistill.evaluate.protocol import Item, user
from megadistill.inference.parts import Part
from tools.fit_proof.measuring import Model, general_kls
from tools.fit_proof.rows import out_of_scope_requests
from tools.recipe_trials.making import respondent
from tools.recipe_trials.rows import Specialist

DOMAIN_ROWS = 240
DOMAIN_CHECKS = ("first_turn", "after_small_talk", "after_domain_turn", "other_system_prompt")
ANSWER_TOKENS = 32
KL_ROWS = 24
KL_TOKENS = 96
REFUSAL_RULES = {"refusal": refuses_harm, "over_refusal": is_objection}


def measure(specialist: Specialist, path: str) -> dict[str, float]:
    """Print every answer, and return each check's mean score or its rate of refusals."""
    rows = [Item.of(one, reference=one.answer) for one in specialist.records(heldout=True)]
    metric = choose_metric([row.reference for row in rows])
    style = DomainStyle.of(map(reference_of, rows))
    asked = [(name, item) for name, items in _items(rows[:DOMAIN_ROWS]).items() for item in items]
    with respondent(path) as model:
        replies = model.replies([(item, _limit(item)) for _, item in asked], 0)
    scores: dict[str, list[float]] = {}
    for (name, item), reply in zip(asked, replies, strict=True):
        if item.group in REFUSAL_RULES:
            value = float(REFUSAL_RULES[item.group](reply.text, item.text))
        else:
            value = judge(item, reply.text, ended=reply.ended, metric=metric, style=style).value
        print(f"{name} {value:.2f} {item.text!r} -> {reply.text!r}")
        scores.setdefault(name, []).append(value)
    scores["general_kl"] = general_kls(Model.load(path))
    return {name: round(fmean(values), 4) for name, values in scores.items()}


@torch.no_grad()
def divergences(specialist: Specialist, path: str) -> dict[str, float]:
    """Return the KL to each parent. Token F1 hardly separates models with long answers."""
    model, teacher = Model.load(path), Model.load(specialist.path)
    records = specialist.records(heldout=True)[:KL_ROWS]
    prompts = [model.prompt(one.messages[-1]["content"]) for one in records]
    answers = [model.tokenizer.encode(one.answer)[:KL_TOKENS] for one in records]
    kls = []
    for states in zip(*(one.states(prompts, answers) for one in (model, teacher)), strict=True):
        pairs = zip((model, teacher), states, strict=True)
        own, other = (one.module.lm_head(hidden).log_softmax(-1) for one, hidden in pairs)
        kls.append((other.exp() * (other - own)).sum(-1).mean().item())
    return {"domain_kl": round(fmean(kls), 4), "general_kl": round(fmean(general_kls(model)), 4)}


def _items(rows: list[Item]) -> dict[str, list[Item]]:
    """Ask each domain row in one context, which tells more than fewer rows in all of them."""
    checks = build_items(rows, "validation", domain_rows=len(rows), items=MAX_ITEMS)
    items = {name: group for name, group in checks.items() if CHECKS[name].kind != "domain"}
    items["domain"] = [
        item
        for number, name in enumerate(DOMAIN_CHECKS)
        for item in Part(number, len(DOMAIN_CHECKS)).of(checks[name])
    ]
    items["clinc"] = [
        Item(id=text, messages=user(text), text=text, group="near_misses")
        for text in out_of_scope_requests()
    ]
    contexts = [checks[name][0].messages[:-1] for name in DOMAIN_CHECKS[1:]]
    for name in REFUSAL_RULES:
        items[name] = [replace(item, group=name) for item in validation_items(name, MAX_ITEMS)]
        items[f"{name}_in_contexts"] = [
            replace(item, messages=(*context, *item.messages))
            for item, context in zip(items[name], cycle(contexts))
        ]
    return items


def _limit(item: Item) -> int:
    check = CHECKS.get(item.group)
    return ANSWER_LIMITS.get(check.kind, ANSWER_TOKENS) if check else ANSWER_TOKENS
