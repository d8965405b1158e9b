"""``raftkv bundle``: writes bundles, and installs nothing."""

from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from tempfile import TemporaryDirectory

import click

from raftkv.cli.argument_parsing import GivenPath
from raftkv.cli.bundle import ARCHITECTURES, build_bundle, build_wheel, mirror_option
from raftkv.cli.client_calls import json_option
from raftkv.cli.printing import json_line


@click.command()
@click.argument("source", type=GivenPath(exists=True, path_type=Path))
@click.option(
    "--arch",
    "architectures",
    type=click.Choice(ARCHITECTURES),
    multiple=True,
    default=ARCHITECTURES[:1],
    show_default=True,
    help="The machines' processor, as 'uname -m' prints it. Repeat it for both.",
)
@click.option(
    "--output", "folder", type=GivenPath(file_okay=False, path_type=Path), default=".", help="Write into this folder."
)
@mirror_option
@json_option
def bundle(source: Path, architectures: Sequence[str], folder: Path, mirror: str | None, as_json: bool) -> None:
    """Write one file with Python, raftkv and its dependencies, and print its path.

    SOURCE is a clone of raftkv, or its wheel. Building needs the extra "deploy", and access to conda-forge and to pip's
    index. Give the file to "raftkv deploy", or unpack it into an empty folder on any Linux with glibc 2.28 or newer,
    and run bin/raftkv there.
    """
    with TemporaryDirectory(prefix="raftkv-") as scratch:
        wheel = build_wheel(source, Path(scratch))
        for architecture in dict.fromkeys(architectures):
            built = build_bundle(wheel, architecture, folder, mirror=mirror)
            click.echo(json_line(asdict(built) | {"path": str(built.path)}) if as_json else f"{built.path}\n", nl=False)
