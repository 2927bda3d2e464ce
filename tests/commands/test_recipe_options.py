"""The recipes' commands pass their options by name, which no type checker sees."""

import inspect

import pytest

from megadistill.commands.api import pipelines as api
from megadistill.commands.cli import pipelines as cli


@pytest.mark.parametrize("name", ["recover", "specialize"])
def test_a_command_has_the_options_and_defaults_of_its_function(name):
    options, parameters = (inspect.signature(getattr(one, name)).parameters for one in (cli, api))
    assert options.keys() == parameters.keys()
    for key, option in options.items():
        assert parameters[key].default in (option.default, ()), key
