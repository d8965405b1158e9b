"""Lets pytest run the tests as trial does."""

from contextlib import chdir

import pytest
from twisted.logger import globalLogBeginner

collect_ignore = ["acceptance"]  # these install programs or need root; a file that is named still runs

# Until logging begins, Twisted keeps the latest events, and with them the nodes of earlier tests.
globalLogBeginner.beginLoggingTo([], discardBuffer=True, redirectStandardIO=False)


@pytest.fixture(scope="session", autouse=True)
def _temporary_working_directory(tmp_path_factory):
    """trial's ``mktemp`` creates its folders in the working directory."""
    with chdir(tmp_path_factory.mktemp("trial")):
        yield
