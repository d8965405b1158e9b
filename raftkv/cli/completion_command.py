"""``raftkv completion``: prints a script with which a shell completes commands, options and keys."""

from __future__ import annotations

import click

from raftkv.cli.client_calls import json_option, take_calls
from raftkv.cli.printing import json_line

_MAX_KEYS = 100
_SECONDS = 1.0

#: Click's own script for bash splits words at colons, as bash does by default, so it completes no keys such as
#: ``user:1``. This one passes the whole line, with an empty text at its end, so that the last word always exists.
_BASH = r"""_raftkv_completion() {
    local IFS=$'\n' completion type value
    local line=${COMP_LINE:0:COMP_POINT}
    local word=${line##*[[:space:]]}
    COMPREPLY=()
    for completion in $(COMP_WORDS="$line''" COMP_CWORD=-1 _RAFTKV_COMPLETE=bash_complete "$1"); do
        IFS=, read -r type value <<< "$completion"
        case $type in
            dir) compopt -o dirnames ;;
            file) compopt -o default ;;
            *)
                printf -v value %q "$value"
                # bash replaces only the text after the last colon.
                COMPREPLY+=("${value#"${word%"${word##*:}"}"}")
                ;;
        esac
    done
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
    return script(click.get_current_context().find_root().command, {}, "raftkv", "_RAFTKV_COMPLETE").source()


def complete_key(context: click.Context, parameter: click.Parameter, typed: str) -> list[str]:
    """Return the first keys that begin with the typed text, or none if no node answers; a callback for click."""
    import json
    from urllib.parse import quote

    prefix = quote(typed, safe="", errors="surrogateescape")
    target = f"/v1/kv?prefix={prefix}&limit={_MAX_KEYS}&keys_only=true&consistency=stale"
    try:
        calls = take_calls({**context.params, "timeout": _SECONDS})
        response = calls.connect().request("GET", calls.settings.path_prefix + target, {}, timeout_seconds=_SECONDS)
    except (click.ClickException, OSError):
        return []
    if response is None or response[0] != 200:
        return []
    return [record["key"] for record in json.loads(response[1])["kvs"] if "key_base64" not in record]
