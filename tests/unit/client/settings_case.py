"""Two classes of settings with the same rules, and the base of their tests."""

import sys
from dataclasses import dataclass
from typing import Any

import pydantic

from raftkv.client import Delete, Put
from tests.unit.client.logged_case import LoggedTestCase


def check(settings: Any) -> None:
    """The rules of both classes. Their texts have the values."""
    if settings.low > settings.high:
        raise ValueError(f"{settings.low} is above {settings.high}")
    if bool(settings.user) != bool(settings.password):
        raise KeyError(f"only one of {settings.user} and {settings.password}")
    if settings.size == 13:
        sys.exit("unlucky")


@dataclass(frozen=True)
class Plain:
    size: int = 20
    dark: bool = False
    low: int = 0
    high: int = 10
    user: str = ""
    password: str = ""

    def __post_init__(self) -> None:
        check(self)


class Model(pydantic.BaseModel, frozen=True):
    size: int = 20
    dark: bool = False
    low: int = 0
    high: int = 10
    user: str = ""
    password: str = ""

    @pydantic.model_validator(mode="after")
    def checked(self) -> Model:
        check(self)
        return self


class SettingsTestCase(LoggedTestCase):
    """Settings below ``s/``."""

    def start(self, **options: Any) -> Any:
        settings = self.client.settings("s/", Plain, **{"start_within": 60, **options})
        self.addCleanup(self.run_call, settings.close)
        return self.run_call(settings.start)

    def write(self, settings: Any, **values: str | None) -> None:
        """Write in one transaction, and wait until the settings have seen it."""
        changes = [Delete(f"s/{key}") if value is None else Put(f"s/{key}", value) for key, value in values.items()]
        result = self.run_call(lambda: self.client.transaction(success=changes))
        self.run_call(lambda: settings.wait_for(result.revision))
