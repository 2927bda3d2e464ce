import pytest

from megadistill.common.locate import locate
from megadistill.config.documents import DEFAULT_CHECKER


@pytest.fixture(scope="session")
def checker():
    """The directory of the default entailment model. The test is skipped without it."""
    try:
        return locate("model", DEFAULT_CHECKER, download=False)
    except ValueError as error:
        pytest.skip(f"{error}; or `megadistill download`")
