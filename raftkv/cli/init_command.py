"""``raftkv init``: creates the folder of a cluster with TLS and logins, and changes its hosts."""

import shlex
from collections.abc import Sequence
from pathlib import Path

import click

from raftkv.cli.argument_parsing import GivenPath
from raftkv.cli.client_calls import json_option
from raftkv.cli.deploy.cluster_folder import ClusterFolder, locked
from raftkv.cli.deploy.folder_record import INIT_FOLDER, checked_host, node_id_of
from raftkv.cli.printing import json_line, print_table

folder_option = click.option(
    "--dir",
    "path",
    type=GivenPath(file_okay=False, path_type=Path),
    default=INIT_FOLDER,
    show_default=True,
    help="Folder of the cluster's files.",
)


@click.command()
@click.argument("hosts", nargs=-1, metavar="[HOST]...")
@click.option(
    "--retire", multiple=True, metavar="HOST", help="Drop a host, and revoke its certificate. Can be repeated."
)
@click.option("--proxy", "proxies", multiple=True, metavar="NAME", help="A proxy's name or address. Can be repeated.")
@folder_option
@json_option
def init(hosts: Sequence[str], retire: Sequence[str], proxies: Sequence[str], path: Path, as_json: bool) -> None:
    """Write the files for a cluster with TLS, logins, backups and monitoring. "raftkv deploy" then installs them.

    Each HOST is the name or IP address by which ssh, the other nodes and the clients reach a machine:

    \b
      raftkv init node1.example node2.example node3.example

    A later run adds its hosts, and keeps all keys. Each run writes the folders of all hosts again, from settings.yaml.
    No machine is contacted.
    """
    added, retired, names = ([checked_host(text) for text in texts] for texts in (hosts, retire, proxies))
    with locked(path):
        folder = ClusterFolder(path, added=added, retired=retired, proxies=names)
        record = folder.record
        new = [host for host in record.hosts if not folder.certificates.node_path(node_id_of(host)).exists()]
        folder.accept_edited_accounts()
        warnings = folder.issue_certificates() + folder.save()
    if (added or retired) and (count := len(record.hosts)) % 2 == 0:
        warnings.append(f"{count} nodes tolerate no more failures than {count - 1}; expected an odd number")
    rows = [
        {"host": host, "folder": str(path / node_id_of(host)), "state": "written" if host in new else "kept"}
        for host in record.hosts
    ] + [{"host": host, "folder": "", "state": "retired"} for host in record.leaving]
    if as_json:
        click.echo(json_line({"nodes": rows, "warnings": warnings}), nl=False)
        return
    print_table(list(rows[0]), [list(row.values()) for row in rows])
    where = "" if path == INIT_FOLDER else f" --dir {shlex.quote(str(path))}"
    program = "" if record.program_ids else " CLONE_OF_RAFTKV"
    click.echo(f"To make the machines equal to these files, run:\n  raftkv deploy{where}{program}")
    click.echo(f"To use the cluster as its administrator, run:\n  source {shlex.quote(str(path / 'admin.env'))}")
    for warning in warnings:
        click.echo(f"warning: {warning}", err=True)
