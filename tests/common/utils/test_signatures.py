"""Tests the reading of signatures."""

from typing import TYPE_CHECKING

from megadistill.common.utils.signatures import signature_of

if TYPE_CHECKING:
    from decimal import Decimal


def test_an_annotation_may_use_a_name_that_only_a_type_checker_imports():
    def reward(response: Decimal, *, scale: float = 2.0) -> Decimal:
        return response

    parameters = signature_of(reward).parameters
    assert list(parameters) == ["response", "scale"]
    assert parameters["scale"].annotation is float
