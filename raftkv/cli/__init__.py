"""The ``raftkv`` command.

``COMMANDS`` names the module of each command. It is only imported if that command is used, so that a short command
starts quickly. ``client_calls`` has the options and the client that commands share.
"""

from raftkv.daemon.quick_imports import quick_imports

with quick_imports():
    import atexit
    import gc
    import importlib
    import io
    import os
    import sys
    from contextlib import nullcontext
    from itertools import takewhile
    from typing import TYPE_CHECKING, Any

    import click

    from raftkv import __version__
    from raftkv.cli.failures import AS_JSON, Failure, JSONFailure, failure_of, refuse_on_windows
    from raftkv.cli.printing import STANDARD_OUTPUT, cleanup_at_sigterm, with_complete_writes
    from raftkv.common.file_kinds import NOT_CONTENT
    from raftkv.common.node_urls import variables_for_tests

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

#: By section of the help and by name: the module of a command, and its summary.
COMMANDS = {
    "Keys": {
        "get": ("get_command", "Print the value of a key, or all keys with a prefix."),
        "set": ("key_commands", "Set a key to a value, or to the content of a file."),
        "delete": ("key_commands", "Delete a key, or all keys with a prefix."),
        "ls": ("key_commands", "List the keys in a folder."),
        "incr": ("key_commands", "Add to the number in a key."),
        "txn": ("txn_command", "Run operations atomically if conditions hold."),
        "watch": ("history_commands", "Print changes of keys, or run a command for each."),
        "history": ("history_commands", "Print the past changes of keys."),
        "export": ("export_commands", "Print keys as lines of JSON."),
        "import": ("export_commands", "Set the keys of an export, or of a dump of etcd."),
        "apply": ("apply_command", "Make the keys of a prefix equal to a YAML or JSON file."),
    },
    "Coordination": {
        "lease": ("lock_commands", "Grant, renew and revoke leases."),
        "lock": ("lock_commands", "Run a command while holding a lock."),
        "elect": ("lock_commands", "Run a command as the leader of an election."),
        "service": ("service_commands", "Register a program as a service, and list services."),
    },
    "Accounts": {
        "login": ("auth_commands", "Log in with a password, for later commands."),
        "logout": ("auth_commands", "End that login."),
        "user": ("user_commands", "Show and change users."),
        "role": ("user_commands", "Show and change roles and their rights."),
        "token": ("user_commands", "Create, list and revoke the tokens of programs."),
        "namespace": ("user_commands", "Show and change namespaces and their quotas."),
        "auth": ("auth_commands", "Turn authentication on or off, and check rights."),
        "audit": ("auth_commands", "List who changed keys and accounts."),
    },
    "Setup": {
        "cluster": ("cluster_command", "Run a local cluster in the foreground until Ctrl-C."),
        "init": ("init_command", "Write the files for a secure cluster on several machines."),
        "deploy": ("deploy_command", "Make those machines equal to these files, through ssh."),
        "bundle": ("bundle_command", "Write one file with Python and raftkv, for machines without them."),
        "run": ("run_command", "Run a node in the foreground."),
        "config": ("config_command", "Check a configuration file, or show its settings."),
        "certs": ("certs_command", "Create, renew and revoke certificates for TLS."),
        "keys": ("key_file_commands", "Create and rotate the keys for encryption at rest."),
        "completion": ("completion_command", "Print a script that completes commands and keys in a shell."),
    },
    "Operation": {
        "status": ("member_commands", "Show the members, the leader, and the progress of each."),
        "doctor": ("doctor_command", "Look for problems of the cluster and of this machine."),
        "member": ("member_commands", "Show and change the members of a cluster."),
        "reload": ("config_command", "Make a running node read its configuration file again."),
        "snapshot": ("snapshot_command", "Save, check and restore backups of a cluster."),
        "mirror": ("mirror_command", "Copy keys between etcd and raftkv, and follow their changes."),
        "compact": ("history_commands", "Discard the history before a revision."),
        "bench": ("bench_command", "Measure the throughput and latency of a cluster."),
        "wal": ("data_dir_commands", "Inspect the log of a stopped node."),
        "recover": ("data_dir_commands", "Make a cluster of one after the majority is lost."),
    },
}
_BY_NAME = {name: entry for section in COMMANDS.values() for name, entry in section.items()}
#: They work on a node's files, or manage processes.
NOT_ON_WINDOWS = {
    *("bench", "bundle", "certs", "cluster", "config", "deploy", "doctor"),
    *("init", "keys", "recover", "run", "snapshot", "wal"),
}
#: Their standard output is only a log, so they also run if it is closed.
_ONLY_LOGGING = {"cluster", "mirror", "run"}
#: Commands that people guess, or know from other stores, with ours.
_GUESSES = {
    "put": "set",
    "del": "delete",
    "rm": "delete",
    "list": "ls",
    "endpoint": "status",
    "health": "doctor",
    "alarm": "doctor",
    "backup": "snapshot save",
    "restore": "snapshot restore",
    "start": "run",
    "serve": "run",
    "server": "run",
    "version": "--version",
    "move-leader": "member transfer",
    "make-mirror": "mirror",
    "auth enable": "auth close",
    "auth disable": "auth open",
    "snapshot create": "snapshot save",
    "token revoke": "token remove",
    **{f"{kind} create": f"{kind} add" for kind in ("user", "role", "token", "namespace")},
    **{f"{kind} delete": f"{kind} remove" for kind in ("user", "role", "token", "namespace", "member")},
}
_YOUNG_CONTAINERS = 50_000  # between two garbage collections; a short command creates fewer


class LazyCommands(click.Group):
    """A group with the commands of ``COMMANDS``."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Run a command as the program of this process."""
        gc.set_threshold(_YOUNG_CONTAINERS)
        atexit.register(gc.freeze)  # or Python would search all modules for garbage before it exits
        if sys.stdout is sys.__stdout__ and sys.stdout is not None:
            sys.stdout = with_complete_writes(sys.stdout, STANDARD_OUTPUT)
        if sys.stderr is sys.__stderr__ and sys.stderr is not None:
            sys.stderr = with_complete_writes(sys.stderr, "standard error")
        # Linux drops a signal for the first process of a container, unless that has a handler.
        with cleanup_at_sigterm(["SIGTERM"]) if os.getpid() == 1 else nullcontext():
            return self.main(*args, windows_expand_args=False, **kwargs)  # "*" and "~" in keys and values are text

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names of all commands, in alphabetical order."""
        return sorted(_BY_NAME)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands by section, without importing them."""
        width = max(map(len, _BY_NAME))
        for title, section in COMMANDS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), summary) for name, (_, summary) in section.items()])

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete the name of a command or an option, without importing the commands."""
        from click.shell_completion import CompletionItem

        names = [name for name in self.list_commands(ctx) if name.startswith(incomplete)]
        commands = [CompletionItem(name, help=_BY_NAME[name][1]) for name in names]
        return commands + click.Command.shell_complete(self, ctx, incomplete)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Suggest a command if the name is unknown."""
        name = args[0]
        typed = " ".join(args[:2]) if name in _BY_NAME else name
        if not ctx.resilient_parsing and (typed in _GUESSES or name not in _BY_NAME):
            from difflib import get_close_matches

            if similar := [_GUESSES[typed]] if typed in _GUESSES else get_close_matches(name, _BY_NAME, 1):
                ctx.fail(f"No such command {typed!r}. Did you mean {similar[0]!r}?")
        return super().resolve_command(ctx, args)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return a command; ``None`` if there is no such command."""
        if cmd_name not in _BY_NAME:
            return None
        if cmd_name in NOT_ON_WINDOWS:
            refuse_on_windows(f"raftkv {cmd_name}")
        module_name, summary = _BY_NAME[cmd_name]
        module = importlib.import_module(f"{__name__}.{module_name}")
        name = cmd_name.replace("-", "_")
        # ``set`` and the like are ``set_`` in the module, so that they do not hide Python's own.
        command = getattr(module, name, None) or getattr(module, f"{name}_")
        assert isinstance(command, click.Command)
        command.short_help = summary
        return command

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Note whether the command has the option ``--json``, also if its arguments turn out to be invalid."""
        ctx.meta[AS_JSON] = "--json" in takewhile(lambda argument: argument != "--", args)
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            ctx.fail(f"No such option {error.option_name!r} here. Options follow the command: raftkv get KEY --json")

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command. Errors of the client, and with ``--json`` all errors, are printed by :mod:`.failures`."""
        try:
            return super().invoke(ctx)
        except Exception as error:
            raftkv_errors = sys.modules.get("raftkv.errors")
            if raftkv_errors is not None and isinstance(error, raftkv_errors.RaftKVError):
                shown: click.ClickException = failure_of(error)
            elif raftkv_errors is not None and isinstance(
                error, raftkv_errors.ConfigurationError | raftkv_errors.StorageError
            ):
                shown = click.ClickException(str(error))
            elif isinstance(error, click.UsageError):
                shown = _without_arguments(error)
            elif isinstance(error, click.ClickException):
                shown = error
            elif isinstance(error, OSError) and not isinstance(error, BrokenPipeError):  # click handles that one
                message = f"{error.filename}: {error.strerror}" if error.filename else str(error)
                outcome = "unknown" if error.filename == STANDARD_OUTPUT else "not_applied"  # a result follows a write
                shown = Failure(message, "failed", outcome=outcome)
            elif isinstance(error, MemoryError):  # parsing takes many times the size of the input
                shown = click.ClickException("the command has run out of memory; is its input the right file?")
            else:
                raise
            if ctx.meta[AS_JSON]:
                shown = JSONFailure(shown)
            raise shown from None


def _without_arguments(error: click.UsageError) -> click.UsageError:
    """Replace an error of click that quotes extra arguments, such as a password, or a private key as an option."""
    if isinstance(error, click.NoSuchOption) and "-----BEGIN" in error.option_name:
        return click.UsageError(f"an unexpected argument may be a secret; give {NOT_CONTENT}", error.ctx)
    if error.message.startswith("Got unexpected extra argument") and error.ctx is not None:
        names = [each.human_readable_name for each in error.ctx.command.params if isinstance(each, click.Argument)]
        where = f" after {names[-1]}" if names else ""
        return click.UsageError(f"Got an unexpected argument{where}; it may be a secret, so it is hidden.", error.ctx)
    return error


@click.group(cls=LazyCommands, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
@click.version_option(__version__, prog_name="raftkv")
@click.option("--discover", metavar="SOURCE", help="Find the nodes in DNS, etcd or Consul.")
def main(discover: str | None) -> None:
    """A replicated, linearizable key-value store.

    To try it, run "raftkv cluster" in any folder.
    """
    if (variables := variables_for_tests(os.environ)) is not os.environ:
        for name in os.environ.keys() - variables.keys():
            del os.environ[name]
        os.environ.update(variables)
    context = click.get_current_context()
    if os.environ.get("NO_COLOR"):
        context.color = False
    if sys.stdin is None:
        from raftkv.cli.argument_parsing import refuse_standard_input

        refuse_standard_input("Standard input is closed, and this command needs it.")
    if sys.stdout is None and sys.platform != "win32" and context.invoked_subcommand not in _ONLY_LOGGING:
        # Click would discard the output silently. Each write to a file that is open for reading fails.
        read_only = open(os.open(os.devnull, os.O_RDONLY), "w", closefd=False)  # noqa: SIM115 (it stays open)
        sys.stdout = with_complete_writes(read_only, STANDARD_OUTPUT)
    if isinstance(sys.stdout, io.TextIOWrapper):
        # File names may be any bytes, and a terminal may support few characters.
        sys.stdout.reconfigure(errors="backslashreplace")


__all__ = ["main"]
