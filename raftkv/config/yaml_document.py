"""Parses a YAML file with settings, and collects all mistakes with their lines.

The settings and their types come from :data:`~raftkv.config.SETTINGS`.
"""

import difflib
import os
import re
from collections.abc import Collection, Iterator
from typing import Any, Final

import yaml

from raftkv.common.file_kinds import NOT_CONTENT, is_content
from raftkv.config.setting_kinds import HIDDEN, InvalidValue, describe, is_empty
from raftkv.config.settings_table import SETTINGS
from raftkv.errors import ConfigurationError

#: ``user:password``, but no drive; a token, also Consul's; a key without its id or its ``=``.
_LIKELY_SECRET: Final = r"[^/\\:]{2,}:|(rkv_[\w-]+|[0-9a-fA-F-]{36}|[0-9a-fA-F]{64}|[\w+/-]{43}=|[\w.-]+ [\w+/-]{43})$"
_BY_KEY: Final = {setting.key: setting for setting in SETTINGS}
_SECTIONS: Final = frozenset(key.rpartition(".")[0] for key in _BY_KEY if "." in key)
_VARIABLE: Final = re.compile(r"\$(?:(\$)|\{([A-Za-z_][A-Za-z0-9_]*)\}|([A-Za-z_][A-Za-z0-9_]*)|(\{))")
_KEYS: Final = "a colon and a space after each key, the same indentation, or quotes around the value"
#: Messages of PyYAML, with the found and the expected text for our messages.
_MISTAKES: Final = (
    (r"found character '\\t'.*", "a tab", "spaces"),
    (r"found character (.*) that cannot start any token", r"the character \1 at the start of a value", "it in quotes"),
    (r"mapping values are not allowed here", "a colon inside a value", _KEYS),
    (r"could not find expected ':'", "a line without a colon", _KEYS),
    (r"found undefined alias .*|expected .*, but found ':'", "a special character in a value", "the value in quotes"),
    (r"expected '?<block end>'?, but found .*", "text after the end of a value", _KEYS),
    (r"found unexpected end of stream|expected .*'<stream end>'", "the end of the file", "a closing bracket or quote"),
    (r"but found another document", "a second document", "one"),
    (r"expected (.*), but (?:found|got) (.*)", r"\2", r"\1"),
    (r"(?:found )?(.*)", r"\1", "valid YAML"),
)
_NO_BREAK_SPACE: Final = re.compile(r"(?m)^[^#\n]*:\xa0")


class FileMistake(ConfigurationError):
    """A mistake in a configuration file.

    :ivar line: of the file, from 1; ``None`` if it concerns the whole file.
    :ivar key: of the setting; empty for a mistake of YAML.
    :ivar found: a description of the invalid value.
    :ivar expected: a description of valid values.
    """

    def __init__(self, name: str, line: int | None, *, key: str = "", found: str, expected: str) -> None:
        shown = key if key.isprintable() and len(key) <= 80 else repr(key[:80])
        place = f"{name}, line {line}" if line is not None else name
        super().__init__(f"{place}: {f'{shown}: ' if key else ''}found {found}, expected {expected}")
        self.line = line
        self.key = key
        self.found = found
        self.expected = expected


class YamlDocument:
    """A parsed file, which finds values by their keys and collects mistakes with their lines.

    :ivar mistakes: in the order in which they were found.
    :ivar lines: the line of each setting in the file, by key.
    """

    def __init__(self, name: str, root: yaml.MappingNode) -> None:
        self._name = name
        self._root = root
        self._nodes: dict[str, yaml.Node] = {}
        self._refused: set[str] = set()
        self.mistakes: list[FileMistake] = []
        self.lines: dict[str, int] = {}

    @classmethod
    def compose(cls, text: str, name: str) -> YamlDocument:
        """Parse the text of a file.

        :param name: of the file, for messages.
        :raises FileMistake: it is not valid YAML, or not a mapping.
        """
        root = compose_yaml(text, name)
        if not isinstance(root, yaml.MappingNode):
            found = "text" if isinstance(root, yaml.ScalarNode) else describe(root)  # it may be a key or a token
            raise FileMistake(name, 1, found=found, expected="a mapping of settings")
        return cls(name, root)

    def values(self, *, paths: Collection[str], created: Collection[str]) -> dict[str, Any]:
        """Return all valid values of the file by key, converted to the types of their settings.

        :param paths: keys of paths, in which environment variables are not replaced.
        :param created: those of them that need not exist.
        """
        found: dict[str, Any] = {}
        for key, node in self._walk(self._root, ""):
            is_path = key in paths and isinstance(node, yaml.ScalarNode)
            if is_path and _may_be_secret(os.path.expandvars(node.value), is_created=key in created):
                self._refused.add(key)
                self._add(key, node.start_mark.line, HIDDEN, NOT_CONTENT)
                continue
            try:
                found[key] = _BY_KEY[key].kind.read(node if key in paths else _expanded(node))
            except* InvalidValue as errors:
                default = "; remove the key for the default" if is_empty(node) and not _BY_KEY[key].required else ""
                self._refused.add(key)
                for error in errors.exceptions:
                    assert isinstance(error, InvalidValue)
                    self._note(f"{key}.{error.below}" if error.below else key, error.node, error.expected + default)
        for setting in SETTINGS:
            if setting.required and setting.key not in self._nodes:
                self.refuse(setting.key, setting.kind.expected)
        return found

    def nodes(self) -> dict[str, yaml.Node]:
        """Return the settings by key as they are written, in place of :meth:`values`. Unknown keys are mistakes."""
        return dict(self._walk(self._root, ""))

    def has(self, key: str) -> bool:
        """Return whether the file contains a key."""
        return key in self._nodes

    def refuse(self, key: str, expected: str, *others: str) -> None:
        """Note a mistake in the value of a setting, or its absence, unless a mistake in it is known.

        :param expected: a description of valid values.
        :param others: keys of other settings that the check depends on.
        """
        if self._refused.isdisjoint((key, *others)):
            node = self._nodes.get(key)
            section = self._nodes.get(key.rpartition(".")[0], self._root)
            self._refused.add(key)
            self._add(key, (node or section).start_mark.line, describe(node), expected)

    def _walk(self, mapping: yaml.MappingNode, section: str) -> Iterator[tuple[str, yaml.Node]]:
        # Full keys are compared, so "raft.nodeID: x" at the top is the same setting as in the section "raft".
        for name, value in mapping.value:
            key = f"{section}{name.value}" if isinstance(name, yaml.ScalarNode) else describe(name)
            line = name.start_mark.line
            first = self.lines.setdefault(key, line + 1)
            if key in self._nodes:
                self._add(key, line, "it again", f"it once; it is already in line {first}")
                continue
            self._nodes[key] = value
            if key in _SECTIONS:
                if is_empty(value):
                    continue
                if isinstance(value, yaml.MappingNode):
                    yield from self._walk(value, f"{key}.")
                else:
                    self._note(key, value, "a mapping of settings")
            elif key in _BY_KEY:
                yield key, value
            else:
                self._add(key, line, "an unknown key", _nearest(key))

    def _note(self, key: str, node: yaml.Node, expected: str) -> None:
        self._add(key, node.start_mark.line, describe(node), expected)

    def _add(self, key: str, line: int, found: str, expected: str) -> None:
        self.mistakes.append(FileMistake(self._name, line + 1, key=key, found=found, expected=expected))


def expand_variables(text: str) -> str:
    """Replace ``$NAME`` and ``${NAME}`` with environment variables, and ``$$`` with ``$``.

    :raises ValueError: with the expected value, if a variable is unset or its name malformed.
    """

    def value(match: re.Match[str]) -> str:
        if match[1]:
            return "$"
        if match[4]:
            raise ValueError("a variable such as ${NAME}, and $${ for the characters ${")
        name = match[2] or match[3]
        if not os.environ.get(name):
            raise ValueError(f"the environment variable {name} to have a value; write $$ for the character $")
        return os.environ[name]

    return _VARIABLE.sub(value, text)


def _expanded(node: yaml.Node) -> yaml.Node:
    """Return a copy of a setting's value with the environment variables replaced, except in keys."""
    if isinstance(node, yaml.SequenceNode):
        return yaml.SequenceNode(node.tag, [_expanded_scalar(item) for item in node.value], node.start_mark)
    if isinstance(node, yaml.MappingNode):
        return yaml.MappingNode(node.tag, [(key, _expanded_scalar(item)) for key, item in node.value], node.start_mark)
    return _expanded_scalar(node)


def _expanded_scalar(node: yaml.Node) -> yaml.Node:
    if not isinstance(node, yaml.ScalarNode):
        return node
    try:
        return yaml.ScalarNode(node.tag, expand_variables(node.value), node.start_mark)
    except ValueError as expected:
        raise InvalidValue(node, str(expected)) from None


def compose_yaml(text: str, name: str) -> yaml.Node | None:
    """Return the content of a file; ``None`` if it is empty.

    :raises FileMistake: it is not valid YAML.
    """
    if text.lstrip().startswith("{"):  # PyYAML refuses JSON that is indented with tabs
        text = re.sub(r"(?m)^\t+", " ", text)
    try:
        root: yaml.Node | None = yaml.compose(text, Loader=yaml.SafeLoader)
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        found = f"the character U+{ord(text[error.position]):04X}"
        raise FileMistake(name, line, found=found, expected="text in UTF-8") from None
    except yaml.MarkedYAMLError as error:
        if space := _NO_BREAK_SPACE.search(text):  # the parser fails only in a later line
            line = text.count("\n", 0, space.end()) + 1
            raise FileMistake(name, line, found="a no-break space after a colon", expected="an ordinary one") from None
        mark = error.problem_mark or error.context_mark
        found, expected = _in_words(error.problem or "a mistake")
        raise FileMistake(name, mark.line + 1 if mark else None, found=found, expected=expected) from None
    except RecursionError:
        raise FileMistake(name, None, found="too many nested values", expected="valid YAML") from None
    except ValueError, OverflowError:  # PyYAML passes the number of an escape to chr() unchecked
        raise FileMistake(name, None, found="an escape beyond Unicode", expected=r"at most \U0010FFFF") from None
    return root


def _in_words(problem: str) -> tuple[str, str]:
    """Return the found and the expected text from a message of PyYAML."""
    for pattern, found, expected in _MISTAKES:
        match = re.fullmatch(pattern, problem)
        if match:
            return match.expand(found), match.expand(expected)
    return problem, "valid YAML"


def _nearest(key: str) -> str:
    """Return the end of "expected …" for an unknown key."""
    if key.rpartition(".")[2] == "<<":
        return "each setting by itself, as merge keys are not supported"
    known = {name.lower(): name for name in (*_BY_KEY, *_SECTIONS)}
    leaves = {name.rpartition(".")[2].lower(): name for name in _BY_KEY}
    plain = key.lower().replace("_", "").replace("-", "")
    # Compare the whole key first, then its last part, for a setting in the wrong section.
    for text, table in ((plain, known), (plain.rpartition(".")[2], leaves)):
        close = difflib.get_close_matches(text, table, n=1, cutoff=0.6)
        if close:
            return f"a known one; did you mean {table[close[0]]}?"
    return f"one of {', '.join(sorted({name.partition('.')[0] for name in _BY_KEY}))}"


def _may_be_secret(path: str, *, is_created: bool) -> bool:
    """Guess, since ``config show`` prints paths, also on a machine that lacks the files."""
    is_missing = not is_created and not os.path.lexists(path)
    return is_content(path) or (is_missing and re.match(_LIKELY_SECRET, path.strip()) is not None)
