"""Chooses between the test models and their versions with half as many layers."""

from tests.tiers import runs_all

HALVED = "halved"
"""The subdirectory of the `models` fixture that holds these versions, under the same names."""


def models_for(directory, layout):
    """Return the directory of the models to test in this layout.

    A pipeline needs four layers: with one in each stage, a layer's index would equal its stage's.
    Other layouts only repeat their work in further layers, which is left to `--all`.
    """
    return directory if layout.get("pp", 1) > 1 or runs_all() else directory / HALVED
