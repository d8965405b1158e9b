"""``raftkv completion``: prints a script with which a shell completes commands, options and keys."""

from contextlib import closing, suppress
from os.path import commonprefix
from typing import TYPE_CHECKING

import click

from raftkv.cli.client_calls import ClusterCalls, json_option, take_calls
from raftkv.cli.printing import json_line, one_line, value_of
from raftkv.common.key_text import decode_key, encode_key

if TYPE_CHECKING:
    from raftkv.cli.first_node import Node

_MAX_KEYS = 100
_SECONDS = 1.0

#: Click's own script for bash splits words at colons, as bash does by default, so it completes no keys such as
#: ``user:1``. This one passes the whole line, with an empty text at its end, so that the last word always exists.
_BASH = r"""_raftkv_completion() {
    local IFS= completion value kept
    local line=${COMP_LINE:0:COMP_POINT} word='(\\.|[^[:space:]\\])*$'
    # bash replaces only $2, the text after a character such as : or =, and keeps the beginning of the word.
    [[ ${line%"$2"} =~ $word && $BASH_REMATCH != -*= ]] && read kept <<< "$BASH_REMATCH"
    COMPREPLY=()
    while read -r completion; do
        case $completion in
            dir,*) compopt -o dirnames ;;
            file,*) compopt -o default ;;
            "plain,$kept"*)
                value=${completion#"plain,$kept"}
                [[ $value ]] && printf -v value %q "$value"
                COMPREPLY+=("$value")
                ;;
        esac
    done <<< "$(COMP_WORDS="$line''" COMP_CWORD=-1 _RAFTKV_COMPLETE=bash_complete "$1")"
}
complete -o nosort -F _raftkv_completion raftkv
"""


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@json_option
def completion(shell: str, as_json: bool) -> None:
    """Print a script with which SHELL completes commands, options, files and keys.

    \b
    bash:  add to ~/.bashrc:  eval "$(raftkv completion bash)"
    zsh:   add to ~/.zshrc, after compinit:  eval "$(raftkv completion zsh)"
    fish:  raftkv completion fish > ~/.config/fish/completions/raftkv.fish
    """
    script = _BASH if shell == "bash" else _script_of_click(shell)
    click.echo(json_line({"shell": shell, "script": script}) if as_json else script, nl=False)


def _script_of_click(shell: str) -> str:
    from click.shell_completion import get_completion_class

    script = get_completion_class(shell)
    assert script is not None  # click supports the shells above
    text = script(click.get_current_context().find_root().command, {}, "raftkv", "_RAFTKV_COMPLETE").source()
    text = text.replace('string split ","', 'string split --max 1 ","')  # or fish would cut a key at its comma
    return text.replace("compadd -U", 'compset -P 1 "--*="; compadd -U -i "$IPREFIX"')  # or zsh would drop --option=


def complete_key(context: click.Context, parameter: click.Parameter, typed: str) -> list[str]:
    """Return the keys and folders that begin with the typed text, or none if that takes long; a callback for click."""
    from threading import Thread

    from raftkv.cli.first_node import NoNodeAnswers

    names: list[str] = []

    def ask() -> None:
        with (
            suppress(click.ClickException, NoNodeAnswers, OSError),  # an error would garble the typed line
            closing(_Listing(take_calls({**context.params, "timeout": _SECONDS}))) as listing,
        ):
            names.extend(map(decode_key, _names(listing, encode_key(typed))))

    # One limit for discovery, lookups, handshakes and requests. The thread does not delay the end of the process.
    thread = Thread(target=ask, daemon=True)
    thread.start()
    thread.join(_SECONDS)
    # A shell cannot take the other names. In their escaped form, they still shorten the prefix that it inserts.
    return list(map(one_line, names)) if any(map(str.isprintable, names)) else []


def _names(listing: _Listing, prefix: bytes) -> list[bytes]:
    """Return names whose common beginning, which a shell inserts, is that of all keys with a prefix."""
    names = listing.folder(prefix)
    if len(names) == 1 and names[0].endswith(b"/") and names[0] != prefix:
        # The shell would add a space after a single folder, so list the deepest one that has all its keys.
        common = commonprefix(listing.first_and_last(names[0]))  # noqa: RUF071 - keys are no paths
        return listing.folder(common[: common.rfind(b"/") + 1]) if common else []
    return names


class _Listing:
    """Reads names on one connection, since the handshakes with a distant node take longer than a request."""

    def __init__(self, calls: ClusterCalls) -> None:
        self._calls = calls
        self._node: Node | None = None

    def folder(self, prefix: bytes) -> list[bytes]:
        """Return the first keys and folders with a prefix, and the last one."""
        names, has_more = self._page(prefix, f"delimiter=/&limit={_MAX_KEYS}")
        if has_more:
            names += self._page(prefix, "delimiter=/&limit=1&reverse=true")[0]
        return list(dict.fromkeys(names))

    def first_and_last(self, prefix: bytes) -> list[bytes]:
        """Return the first and the last key with a prefix, at any depth."""
        first, has_more = self._page(prefix, "limit=1")
        return first + self._page(prefix, "limit=1&reverse=true")[0] if has_more else first

    def close(self) -> None:
        """Close the connection."""
        if self._node is not None:
            self._node.close()

    def _page(self, prefix: bytes, query: str) -> tuple[list[bytes], bool]:
        """Return the keys and folders of one page, and whether there are more."""
        import json
        from base64 import b64decode
        from urllib.parse import quote

        from raftkv.cli.first_node import connect

        settings = self._calls.settings
        if self._node is None or self._node.is_closed:  # a proxy may close it after each response
            self._node = connect(self._calls.urls, settings, patience_seconds=0)  # without comparing all nodes
        target = f"{settings.path_prefix}/v1/kv?prefix={quote(prefix)}&keys_only=true&consistency=stale&{query}"
        response = self._node.exchange("GET", target, {}, timeout_seconds=_SECONDS)
        if response is None or response[0] != 200:
            raise OSError("no list of keys")
        page = json.loads(response[1])
        folders = [*map(b64decode, page.get("folders_base64", ()))] or map(str.encode, page.get("folders", ()))
        return sorted([*folders, *(value_of(record, "key") for record in page["kvs"])]), page["continue"] is not None
