"""The configuration that is in force, and its reload from the file. Services apply the changes themselves."""

import os
from collections.abc import Callable
from dataclasses import fields, replace
from typing import Any

from raftkv.config.config_file import PATH_KEYS, load_config
from raftkv.config.node_config import NO_SOCKET, Limits, NodeConfig
from raftkv.config.settings_table import SETTINGS, Setting


class LiveConfig:
    """The configuration of a running node.

    :param path: of the file; ``None`` if there is none, so that a reload changes no setting.
    :param tls_dir: of the command line, for a file without settings for TLS.
    :ivar current: the configuration in force, with absolute paths. Its ``limits`` are always the same object.
    :ivar last_read: the content of the file at the start or at the last reload, with the changes that need a restart.
    """

    def __init__(self, config: NodeConfig, path: str | None = None, *, tls_dir: str | None = None) -> None:
        self._tls_dir = tls_dir
        self._directory = os.getcwd()  # twistd may change it later
        self._path = path and os.path.abspath(path)
        self._needs_restart: dict[str, Callable[[Any], bool]] = {}
        self._steps: list[Callable[[NodeConfig], Callable[[], object]]] = []
        self._contents: dict[str, Callable[[], object]] = {}
        self.current = self.last_read = self._completed(config)

    def subscribe(self, apply: Callable[[NodeConfig], object]) -> None:
        """Call a function with the configuration after each reload."""
        self._steps.append(lambda config: lambda: apply(config))

    def subscribe_checked(self, prepare: Callable[[NodeConfig], Callable[[], object]]) -> None:
        """Call a function before each reload changes anything, and the function that it returns afterwards.

        :param prepare: may refuse the reload with :exc:`~raftkv.errors.ConfigurationError`.
        """
        self._steps.append(prepare)

    def report_content(self, key: str, loaded: Callable[[], object]) -> None:
        """List a setting as applied also if only the content of its files has changed.

        :param loaded: returns the content in force, or a false value if the files are not in use.
        """
        self._contents[key] = loaded

    def derive[T](self, make: Callable[[Limits], T]) -> T:
        """Return a dataclass that is made from the limits, and that each reload updates in place."""
        derived = make(self.current.limits)
        names = [each.name for each in fields(derived)]  # type: ignore[arg-type]  # T has no bound for dataclasses
        self.subscribe(lambda config: _overwrite(derived, make(config.limits), names))
        return derived

    def require_restart(self, key: str, condition: Callable[[Any], bool] = lambda value: True) -> None:
        """Do not apply the values of a reloadable setting that meet a condition."""
        self._needs_restart[key] = condition

    def reload(self) -> dict[str, list[str]]:
        """Read the file again, and return the changed keys as ``applied`` and ``restart``.

        :raises raftkv.errors.ConfigurationError: the configuration is invalid; nothing has changed.
        """
        read = self._completed(load_config(self._path)) if self._path else self.current
        changed = [each for each in SETTINGS if _value(read, each) != _value(self.current, each)]
        applied = [each for each in changed if each.is_reloadable and not self._is_fixed(each, read)]
        config = replace(self.current, **{each.field: _value(read, each) for each in applied if not each.is_limit})
        prepared = [prepare(config) for prepare in self._steps]
        self.current = config
        self.last_read = read
        _overwrite(config.limits, read.limits, [each.field for each in applied if each.is_limit])
        before = {key: loaded() for key, loaded in self._contents.items()}
        for apply in prepared:
            apply()
        replaced = {key for key, old in before.items() if old and (new := self._contents[key]()) and new != old}
        return {
            "applied": [each.key for each in SETTINGS if each in applied or each.key in replaced],
            "restart": [each.key for each in changed if each not in applied],
        }

    def _is_fixed(self, setting: Setting, config: NodeConfig) -> bool:
        condition = self._needs_restart.get(setting.key)
        return condition is not None and condition(_value(config, setting))

    def _completed(self, config: NodeConfig) -> NodeConfig:
        """Return the content of a file with the option of the command line, and with absolute paths."""
        config = config.with_tls_dir(self._tls_dir)
        paths: dict[str, Any] = {}
        for each in SETTINGS:
            path = _value(config, each)
            if each.key in PATH_KEYS and path and (each.key, path) != ("controlSocket", NO_SOCKET):
                paths[each.field] = os.path.normpath(os.path.join(self._directory, path))
        return replace(config, **paths)


def _overwrite(frozen: object, source: object, names: list[str]) -> None:
    for name in names:
        object.__setattr__(frozen, name, getattr(source, name))


def _value(config: NodeConfig, setting: Setting) -> Any:
    return getattr(config.limits if setting.is_limit else config, setting.field)
