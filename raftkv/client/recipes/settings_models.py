"""Makes an instance of the user's class of settings from stored values. pydantic is used, but never imported.

Workers with the same values have equal settings, unless the class has other sources, such as the environment.
"""

import dataclasses
import json
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from functools import cache, partial
from types import NoneType
from typing import Any, Final, Literal, TypeAliasType, Union, get_args, get_origin, get_type_hints

from raftkv.client.operations.json_codec import encode_json, parse_json
from raftkv.client.recipes.number_text import json_number

_SCALARS: Final = (bool, int, float, str, NoneType)
_ONE_LINE: Final = re.compile(r"([^\r\n]+)(?:\r\n|\r|\n)")
# If pydantic-settings cannot parse a variable, only the text of its error names the field.
_UNPARSED_FIELD: Final = re.compile(r'^Value error, error parsing value for field "(\w+)"')
_OF_VALIDATORS: Final = ("value_error", "assertion_error")
_BOOLEANS: Final = {
    **dict.fromkeys(("true", "on", "yes", "1"), b"true"),
    **dict.fromkeys(("false", "off", "no", "0"), b"false"),
}


class InvalidValue(Exception):
    """A value does not fit its field. The text can contain the value.

    :ivar mistyped: the keys that a type or a constraint has refused, and no validator of the user.
    """

    def __init__(self, reason: str, mistyped: Iterable[str]) -> None:
        super().__init__(reason)
        self.mistyped = set(mistyped)


class SettingsModel[T]:
    """A dataclass, or a model of pydantic 2.

    :ivar keys: those of its fields, without the prefix.
    :raises TypeError: it is neither, has a field that is not supported, or cannot be built without stored values.
    """

    def __init__(self, model: type[T]) -> None:
        self._build_with: Callable[[Mapping[str, bytes], Mapping[str, Any]], T]  # also takes the values of fields
        if isinstance(model, type) and hasattr(model, "model_validate_json"):
            fields = model.model_fields  # type: ignore[attr-defined]  # each model of pydantic has it
            required = [name for name, field in fields.items() if field.is_required()]
            self._names = {key: name for name, field in fields.items() for key in _pydantic_keys(model, name, field)}
            if hasattr(model, "settings_customise_sources"):  # a BaseSettings, which also reads the environment
                required = []
                if problem := _environment_problem(_checking_sources(model)):
                    raise TypeError(problem)
            self._build_with = partial(_build_pydantic, model, _with_lasting_defaults(model))
        elif isinstance(model, type) and dataclasses.is_dataclass(model):
            given = [field for field in dataclasses.fields(model) if field.init]
            required = [each.name for each in given if each.default is each.default_factory is dataclasses.MISSING]
            hints = get_type_hints(model)
            self._names = {field.name: field.name for field in given}
            factories = {each.name: _once(each.default_factory) for each in given if callable(each.default_factory)}
            self._build_with = partial(_build_dataclass, model, hints, factories)
            if other := [field.name for field in given if not _is_supported(hints[field.name])]:
                raise TypeError(
                    f"{model.__name__}.{other[0]}: found {hints[other[0]]}, expected JSON's types, tuple[X, ...], "
                    "Literal or a union of them; for other types, use a model of pydantic"
                )
        else:
            raise TypeError(f"model: found {model!r}, expected a dataclass or a model of pydantic 2, as a class")
        if required:
            raise TypeError(f"{model.__name__}.{required[0]}: needs a default, which applies while its key is missing")
        self.keys = set(self._names)

    def build(self, values: Mapping[str, bytes]) -> T:
        """Return an instance, given the values of some keys. It raises whatever a validator raises."""
        return self._build_with(values, {})

    def complete(self, values: Mapping[str, bytes], other: T, keys: Iterable[str]) -> T:
        """Like :meth:`build`, but the fields of further keys have their values in another instance."""
        return self._build_with(values, {self._names[key]: getattr(other, self._names[key]) for key in keys})


def _once(factory: Callable[[], Any]) -> Callable[[], Any]:
    """Return a factory of equal values, so that a random secret outlasts a change of another field."""
    first = cache(factory)
    return lambda: deepcopy(first()) if type(first()) in (list, dict, set) else first()  # a validator may fill it


def _meanings(key: str, value: bytes) -> list[bytes]:
    """Return what a value can mean, each as JSON: itself, its text, and a number such as ``.25`` or a boolean."""
    try:
        text = value.decode("utf-8-sig")  # editors on Windows can add a byte order mark
    except UnicodeDecodeError:
        raise InvalidValue(f"{key}: the value is not UTF-8", [key]) from None
    if line := _ONE_LINE.fullmatch(text):  # from echo or a file
        text = line[1]
    meanings = []
    with suppress(ValueError, OverflowError):
        if isinstance(parsed := parse_json(text), str):
            text = parsed  # and never the text with its quotes, which could pass a validator that this one fails
        else:
            json.loads(text, parse_int=lambda digits: float(int(digits)))  # refuses 1e999 in digits
            meanings.append(text.encode())
    meanings.append(encode_json(text))
    if (number := json_number(text)) and number != text and math.isfinite(float(number)):
        meanings.append(number.encode())
    if boolean := _BOOLEANS.get(text.strip().lower()):
        meanings.append(boolean)
    return meanings


# -- dataclasses -------------------------------------------------------------------------------------------------------


def _build_dataclass[T](
    model: Callable[..., T],
    hints: Mapping[str, Any],
    factories: Mapping[str, Callable[[], Any]],
    values: Mapping[str, bytes],
    given: Mapping[str, Any],
) -> T:
    arguments = {name: factory() for name, factory in factories.items()} | dict(given)
    fitting = {
        key: [each for meaning in _meanings(key, value) for each in _fits(parse_json(meaning), hints[key])]
        for key, value in values.items()
    }
    if mistyped := [key for key in values if not fitting[key]]:
        hint = hints[key := mistyped[0]]
        while isinstance(hint, TypeAliasType):
            hint = hint.__value__
        expected = hint.__name__ if isinstance(hint, type) else hint
        raise InvalidValue(f"{key}: found {values[key].decode()!r:.80}, expected {expected}", mistyped)
    return model(**arguments | {key: found[0] for key, found in fitting.items()})


def _is_supported(hint: Any, aliases: tuple[TypeAliasType, ...] = ()) -> bool:
    """Return whether a field can have a type.

    :param aliases: those that contain this type, since a recursive one is not supported.
    """
    if isinstance(hint, TypeAliasType):
        return hint not in aliases and _is_supported(hint.__value__, (*aliases, hint))
    kind, parts = get_origin(hint) or hint, get_args(hint)
    if kind is Literal:
        return all(type(part) in _SCALARS for part in parts)
    if kind is tuple:
        return not parts or (parts[1:] == (...,) and _is_supported(parts[0], aliases))
    if kind is dict and parts and (len(parts) != 2 or parts[0] is not str):
        return False
    return kind in (*_SCALARS, None, Any, list, dict, Union) and all(_is_supported(each, aliases) for each in parts)


def _fits(value: Any, hint: Any) -> list[Any]:
    """Return a list with a parsed value as its type needs it; an empty one if it has another type."""
    if isinstance(hint, TypeAliasType):
        return _fits(value, hint.__value__)
    kind, parts = get_origin(hint) or hint or NoneType, get_args(hint)
    if kind is Union:
        return [each for part in parts for each in _fits(value, part)][:1]
    if kind is Literal:
        return [part for part in parts if type(part) is type(value) and part == value]
    if kind is float and type(value) is int:
        return [float(value)]
    if kind is tuple and type(value) is list:
        value = tuple(value)
        parts = parts[:1]
    if kind is not Any and type(value) is not kind:
        return []
    if not parts:
        return [value]
    items = [each for item in (value.values() if kind is dict else value) for each in _fits(item, parts[-1])]
    if len(items) < len(value):
        return []
    return [dict(zip(value, items, strict=True)) if kind is dict else type(value)(items)]


# -- pydantic ----------------------------------------------------------------------------------------------------------


def _pydantic_keys(model: Any, name: str, field: Any) -> Iterator[str]:
    """Yield the keys from which pydantic takes a field."""
    config = model.model_config
    alias = field.validation_alias if config.get("validate_by_alias", True) else None
    if alias is None or config.get("populate_by_name") or config.get("validate_by_name"):
        yield name
    for choice in getattr(alias, "choices", [] if alias is None else [alias]):
        yield choice if isinstance(choice, str) else choice.path[0]


def _subclass(model: Any, **members: Any) -> Any:
    return type(model)(model.__name__, (model,), {"__module__": model.__module__, **members})


def _with_lasting_defaults(model: Any) -> Any:
    """Return the model, or a subclass that calls each ``default_factory`` once. Validators then see that value too."""
    names = [
        name
        for name, field in model.model_fields.items()
        if field.default_factory not in (None, list, dict, set, tuple)
        and not getattr(field, "default_factory_takes_validated_data", False)
    ]
    if not names:
        return model
    subclass = _subclass(model)
    for name in names:
        field = subclass.model_fields[name]  # a copy
        field.default_factory = _once(field.default_factory)
    subclass.model_rebuild(force=True)
    return subclass


def _checking_sources(model: Any) -> Any:
    """Return a ``BaseSettings`` that raises ``TypeError`` if another source would override the stored values."""
    if model.settings_customise_sources.__module__.startswith("pydantic_settings."):
        return model

    def checked(_: type, *arguments: Any, **sources: Any) -> Any:
        chosen = tuple(model.settings_customise_sources(*arguments, **sources))
        if not chosen or chosen[0] is not sources["init_settings"]:
            raise TypeError(
                f"{model.__name__}.settings_customise_sources: return init_settings first, which has the stored values"
            )
        return chosen

    return _subclass(model, settings_customise_sources=classmethod(checked))


def _environment_problem(model: Any) -> str | None:
    """Return why a ``BaseSettings`` cannot be built, if so. pydantic's own error quotes values, such as passwords."""
    try:
        model.model_validate_json(b"{}")
    except ValueError as error:
        if not hasattr(error, "errors"):
            raise
        problem = min(error.errors(), key=lambda each: each["type"] != "missing")
        unparsed = _UNPARSED_FIELD.findall(problem["msg"])
        path = [model.__name__, *map(str, problem["loc"] or unparsed)]
        if problem["type"] == "missing":
            path[2:-1] = "*" * len(path[2:-1])  # these can be the keys of a dict, which are part of a value
            return f"{'.'.join(path)}: needs a value in the environment or a default"
        return f"{'.'.join(path[:2])}: invalid in this environment ({problem['type']}); call {path[0]}() for details"
    return None


def _build_pydantic(model: Any, subclass: Any, values: Mapping[str, bytes], given: Mapping[str, Any]) -> Any:
    instance = _validate(subclass, values)
    object.__setattr__(instance, "__class__", model)
    if given:  # as JSON, a secret would lose its value, and a field's validator would convert its own result
        instance = instance.model_copy(update=given)
        for validator in model.__pydantic_decorators__.model_validators.values():
            if validator.info.mode == "after":
                validator.func(instance)
    return instance


def _validate(model: Any, values: Mapping[str, bytes]) -> Any:
    """Validate the first meaning of each value, and then the next one of those that pydantic has refused."""
    meanings = {key: _meanings(key, value) for key, value in values.items()}
    first: list[Any] = []  # the problems of the first meanings
    while True:
        members = b",".join(encode_json(key) + b":" + left[0] for key, left in meanings.items())
        try:
            return model.model_validate_json(b"{" + members + b"}")  # a strict model takes a date only from JSON
        except ValueError as error:
            if not hasattr(error, "errors"):
                raise
            problems = error.errors()
        first = first or problems
        refused = {
            key
            for problem in problems
            for key in problem["loc"][:1]
            # A boolean only if the field asks for one: a lax int would take "off" for 0.
            if len(left := meanings.get(key, [])) > 1
            and (left[1] not in _BOOLEANS.values() or problem["type"].startswith("bool_"))
        }
        if not refused:
            mistyped = [key for each in problems if each["type"] not in _OF_VALIDATORS for key in each["loc"][:1]]
            raise InvalidValue("; ".join(_reason(problem, first) for problem in problems), mistyped)
        for key in refused:
            del meanings[key][0]


def _reason(problem: Any, first: list[Any]) -> str:
    """Describe a problem of a value's last meaning. If that has the wrong type, the first meaning's says more."""
    if problem["type"].endswith("_type"):
        problem = next((each for each in first if each["loc"][:1] == problem["loc"]), problem)
    return ": ".join(map(str, [*problem["loc"], problem["msg"]]))
