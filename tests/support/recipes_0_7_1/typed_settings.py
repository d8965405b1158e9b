"""Typed settings that follow the keys below ``shop/settings/``, whose values are JSON."""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass


@dataclass(frozen=True)
class Settings:
    page_size: int = 20
    shows_tips: bool = True


def parse(texts) -> Settings:
    """Return the settings in a mapping, with defaults for missing keys."""
    values = {}
    for name, default in asdict(Settings()).items():
        with suppress(json.JSONDecodeError):  # reported below, with its key
            values[name] = json.loads(texts[name]) if name in texts else default
        if type(values.get(name)) is not type(default):
            raise ValueError(f"{name}: found {texts[name]}, expected JSON such as {json.dumps(default)}")
    return Settings(**values)


@contextmanager
def follow_settings(client) -> Iterator[Callable[[], Settings]]:
    """Provide a function that returns the latest valid settings, without a request."""
    cache = client.cache("shop/settings/", start_within=2)  # empty until it is read, so the defaults apply
    latest: dict[str, Settings] = {}
    cache.on_change(lambda events: latest.update(settings=parse(cache.snapshot())))  # the client logs its errors
    with cache:
        latest.setdefault("settings", parse(cache.snapshot()))  # an invalid value prevents the start
        yield lambda: latest["settings"]
