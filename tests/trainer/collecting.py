"""A collector and its sampler, connected as `setup.assemble` connects them."""

from megadistill.data.tokens.teacher_view import TeacherViews
from megadistill.inference.rollout.sampler import Sampler
from megadistill.trainer.collect import OnPolicyCollector
from megadistill.trainer.draws import Draws
from megadistill.trainer.scoring import RolloutScorer


def connected(draws: Draws, trainer, replica, engines, config, cursors):
    """Return the collector, the sampler and the fetcher of one rank, by their names in the parts."""
    sampler = None
    if trainer.is_writer:
        settings = {"seed": config.seed, "num_steps": config.steps}
        sampler = Sampler(engines, config.rollout, draws.sampled_branches, **settings)
    views = TeacherViews()
    scorer = RolloutScorer(algorithm=draws.algorithm, trainer=trainer, replica=replica, views=views)
    links = {"sampler": sampler, "fetcher": engines.fetcher}
    collector = OnPolicyCollector(draws, scorer, cursors, config.batch.responses, **links)
    return {"collector": collector, **links}
