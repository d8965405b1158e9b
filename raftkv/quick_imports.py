"""Shortens the start of a node or a command, which consists mostly of imports.

A node imports 900 modules. The garbage collector would visit their objects several times, and :mod:`dataclasses` would
compile a thousand methods, most of which are never called. Both are settings of the whole process, so only its entry
points use this module.
"""

from __future__ import annotations

import dataclasses
import gc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property, partial
from typing import Any, Final

# The private function of ``dataclasses`` that compiles one method. Python 3.13 has none, and compiles a class at once.
_COMPILE: Final = "_create_fn"
_compile: Final[Any] = getattr(dataclasses, _COMPILE, None)


@contextmanager
def quick_imports() -> Iterator[None]:
    """Import without garbage collections, and exclude all objects that exist afterwards from future ones."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        with lazy_dataclass_methods():
            yield
    finally:
        gc.freeze()
        if was_enabled:
            gc.enable()


@contextmanager
def lazy_dataclass_methods() -> Iterator[None]:
    """Let the dataclasses that are defined meanwhile compile each method at its first use."""
    if _compile is None:
        yield
        return
    before = getattr(dataclasses, _COMPILE)
    setattr(dataclasses, _COMPILE, _LazyMethod)
    try:
        yield
    finally:
        setattr(dataclasses, _COMPILE, before)


class _LazyMethod:
    """A method of a dataclass that replaces itself by the compiled function, so that later calls cost nothing more."""

    def __init__(self, name: str, *args: object, **kwargs: object) -> None:
        self.__name__ = name
        self._make: Callable[[], Any] = partial(_compile, name, *args, **kwargs)

    @cached_property
    def _function(self) -> Any:
        return self._make()

    def __get__(self, instance: object, owner: type) -> Any:
        function, name = self._function, self.__name__
        for base in owner.__mro__:
            if vars(base).get(name) is self:
                function.__qualname__ = f"{base.__qualname__}.{name}"
                setattr(base, name, function)
        return function.__get__(instance, owner)

    def __call__(self, *args: object) -> Any:
        """Call the function; ``__repr__`` is not an attribute of its class, but wrapped by one."""
        return self._function(*args)
