"""``raftkv run``: one node in the foreground, as with ``twistd -n raftkv``, but without the ``twistd`` script."""

import os
import signal
from collections.abc import Callable

import click

from raftkv.cli.argument_parsing import GivenPath, InputFile


@click.command()
@click.argument("config", required=False, type=InputFile(dir_okay=False))
@click.option(
    "--data-dir", type=GivenPath(file_okay=False), help="Instead of CONFIG: run a cluster of one with its data here."
)
@click.option(
    "--http-addr",
    metavar="HOST:PORT",
    help="With --data-dir: address of the HTTP server. The next two ports are used as well.  [default: 127.0.0.1:8080]",
)
@click.option("--tls-dir", type=GivenPath(file_okay=False), help="tls.dir, unless CONFIG has settings for TLS.")
@click.option(
    "--memory-shared-by",
    type=click.IntRange(1),
    metavar="N",
    help="Number of nodes that share the machine's memory equally, unless CONFIG has limits.maxMemoryBytes.",
)
@click.option(
    "--logfile", type=GivenPath(dir_okay=False), help="Write the log to this file.  [default: standard output]"
)
@click.option("--json", "as_json", is_flag=True, help="Write the log, and errors of the start, as JSON.")
def run(
    config: str | None,
    data_dir: str | None,
    http_addr: str | None,
    tls_dir: str | None,
    memory_shared_by: int | None,
    logfile: str | None,
    as_json: bool,
) -> None:
    """Run the node that the file CONFIG describes, until Ctrl-C or SIGTERM.

    Without CONFIG, --data-dir runs a cluster of one. The exit status is 0 after a signal, 1 if the start was refused,
    and 70 if the node could not continue safely.
    """
    if (config is None) == (data_dir is None):
        raise click.UsageError("expected either a configuration file, or --data-dir DIR for a cluster of one")
    if config is not None and http_addr is not None:
        raise click.UsageError("--http-addr: expected only with --data-dir; set httpAddr in the configuration file")
    options = {
        "--config": config,
        "--data-dir": data_dir,
        "--http-addr": http_addr,
        "--tls-dir": tls_dir,
        "--memory-shared-by": memory_shared_by,
    }
    given = [f"{name}={value}" for name, value in options.items() if value is not None]
    try:
        run_node([*given, "--json"] if as_json else given, logfile or "-")
    except SystemExit as ended:
        if as_json and isinstance(ended.code, str):
            raise click.ClickException(ended.code.removeprefix("raftkv: ")) from None
        raise


def run_node(options: list[str], logfile: str) -> None:
    """Run a node in this process until it stops.

    :param options: of ``twistd raftkv``.
    """
    # The node handles signals only after its start. Until then Python would print a traceback for SIGINT, and the
    # first process of a container would ignore SIGTERM.
    for number in (signal.SIGINT, signal.SIGTERM):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, lambda *_: os._exit(0))
    from twisted.application.service import ServiceMaker
    from twisted.scripts import twistd

    plugin = ServiceMaker("raftkv", "raftkv.tap", "A node of a replicated, linearizable key-value store.", "raftkv")

    class OneCommandOptions(twistd.ServerOptions):  # type: ignore[name-defined, misc] # untyped, and defined under a condition
        """Options of twistd with only our subcommand. twistd would import all plugins, and write a cache of them."""

        @property
        def subCommands(self) -> list[tuple[str, None, Callable[[], object], str]]:
            self.loadedPlugins = {plugin.tapname: plugin}
            return [(plugin.tapname, None, lambda: plugin.options(), plugin.description)]

    parsed = OneCommandOptions()
    parsed.parseOptions(["--nodaemon", f"--logfile={logfile}", plugin.tapname, *options])
    twistd.runApp(parsed)
