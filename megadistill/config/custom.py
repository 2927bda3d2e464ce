"""The settings that select code from the user's own package: `kind: custom`."""

import copy
from typing import Annotated, Any, ClassVar, Literal

from pydantic import AfterValidator, Field, JsonValue
from pydantic_core import PydanticCustomError

from megadistill.config.fields import Config


def _check_import_path(path: str) -> str:
    module, _, name = path.partition(":")
    if not all(part.isidentifier() for part in f"{module}.{name}".split(".")):
        raise PydanticCustomError("import_path", "expected the form package.module:name")
    if module == "__main__":
        raise PydanticCustomError(
            "import_path",
            "expected an importable module. Worker processes cannot import your script, so move "
            "the definition to a module of its own",
        )
    return path


ImportPath = Annotated[str, AfterValidator(_check_import_path)]
Kwargs = dict[str, JsonValue]


class CustomConfig(Config):
    """An object from your own package. Loading the config does not import it."""

    checker: ClassVar[str]
    """Import path of the megadistill function that loads and checks the object before submission.
    It is a string because some checkers need torch, which configs and the launcher never import."""

    kind: Literal["custom"] = "custom"
    import_path: ImportPath
    """The object, as `package.module:name`. The module must be installed, on `PYTHONPATH`, or in
    the directory from which you submit."""
    kwargs: Kwargs = Field(default_factory=dict)
    """Keyword arguments for the object. The values can be anything that JSON can hold."""

    def copy_kwargs(self) -> dict[str, Any]:
        """Return a deep copy of `kwargs`, so that the user's code cannot modify the config."""
        return copy.deepcopy(self.kwargs)
