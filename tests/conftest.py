"""Lets pytest run the tests as trial does."""

from contextlib import chdir

import pytest

collect_ignore = ["acceptance"]  # these install programs or need root; a file that is named still runs


@pytest.fixture(scope="session", autouse=True)
def _temporary_working_directory(tmp_path_factory):
    """trial's ``mktemp`` creates its folders in the working directory."""
    with chdir(tmp_path_factory.mktemp("trial")):
        yield
