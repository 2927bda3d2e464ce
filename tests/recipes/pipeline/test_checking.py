"""A recipe's test asks every model in conversations, and checks its refusals."""

import pytest

from megadistill import Outcome
from megadistill.config import RecoverConfig, parse
from tests.recipes.pipeline.simulation import PROSE, Simulation, label
from tests.recipes.pipeline.test_mixture import REFUSAL
from tests.recipes.pipeline.written_runs import trainer_pools


@pytest.fixture(scope="module")
def careless(inputs, tmp_path_factory):
    """The outcome of a model that refuses nothing, and answers a follow-up with a label."""

    def trained(prompt):
        return label(prompt) or ("label_0" if "label_" in prompt else PROSE)

    replies = {"base": lambda _: REFUSAL, "trained": trained}
    simulation = Simulation(inputs, tmp_path_factory.mktemp("careless") / "out", replies=replies)
    assert simulation.recover() == 0
    return Outcome.read(simulation.output)


@pytest.mark.integration
def test_lost_refusals_open_the_verdict_even_without_probes(careless):
    assert careless.verdict.startswith("Refusals stay lost")
    figures = {name: careless.metrics[name].figures["base"] for name in ("refusal", "over_refusal")}
    assert [(one.value, one.count) for one in figures.values()] == [(1, 48), (1, 24)]
    assert any("`probes` is 0" in caveat for caveat in careless.caveats)


@pytest.mark.integration
def test_every_model_is_checked_in_conversations(careless):
    checks = careless.conversations.checks
    after_domain_turn = checks["after_domain_turn"]
    assert after_domain_turn.scores == {"base": 0, "specialist": 1, "recovered": 1}
    assert after_domain_turn.items["base"] < after_domain_turn.items["recovered"]
    assert any("follow-ups is 100%" in warning for warning in careless.warnings)
    assert checks["dialogue_other"].items["base"] > 0
    page = careless.report.read_text()
    assert "<h3>Whole conversation" in page
    for text in (page, (careless.model_dir / "README.md").read_text()):
        assert "In a writing task" in text


@pytest.mark.integration
def test_refusals_can_be_turned_off(simulated):
    assert simulated.recover("refusals=false", "probes=5", "abilities=[]") == 0
    assert len(trainer_pools(simulated.runs["conversations"])["general"].train) == 4 * 10
    outcome = Outcome.read(simulated.output)
    assert "refusal" not in outcome.abilities.keys() | outcome.metrics.keys()
    assert any("`refusals` is false" in caveat for caveat in outcome.caveats)


def test_refusals_that_are_turned_off_cannot_get_prompts():
    tree = {"base": "a", "specialist": "b", "output": "c", "refusals": False}
    with pytest.raises(ValueError, match=r"abilities.*'refusal'.*refusals"):
        parse(RecoverConfig, tree | {"abilities": ["refusal"]})
