"""``raftkv mirror``: its options and its output. The work is done by :mod:`raftkv.cli.mirror`."""

import os
import secrets
import signal
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import click

from raftkv.cli.argument_parsing import SECRET_FILE, InputFile
from raftkv.cli.client_calls import json_option, node_urls, refuse_real_cluster
from raftkv.cli.failures import Failure
from raftkv.cli.mirror.etcd_endpoint import EndpointError, RemoteEndpoint
from raftkv.cli.mirror.key_mirror import Mirror
from raftkv.cli.mirror.mirrored_range import MAX_DIFFERENCES, MirroredRange, MirrorError, prefix_bounds, quoted_key
from raftkv.cli.printing import counted, json_line, one_line
from raftkv.common.file_kinds import NotUtf8, decode_text, read_file
from raftkv.common.key_text import key_fields
from raftkv.common.tls import REFUSED, ClientTls

_FILE = InputFile(exists=True, dir_okay=False, path_type=Path)


class _Output:
    """Prints progress: in a terminal as one line that is overwritten, elsewhere as a line for each change."""

    def __init__(self, *, as_json: bool) -> None:
        self._as_json = as_json
        self._erase = "\r\x1b[K" if sys.stdout.isatty() and not as_json else ""
        self._last = ""
        self._counted_at = time.monotonic()

    def copying(self, keys: int) -> None:
        if self._is_count_due():
            self.show(f"copying: {counted(keys, 'key')}", event="copying", keys=keys)

    def comparing(self, keys: int) -> None:
        if self._erase and self._is_count_due():
            self.show(f"comparing: {counted(keys, 'key')}")

    def copied(self, keys: int, written: int, revision: int) -> None:
        text = f"copied {counted(keys, 'key')} of revision {revision} with {counted(written, 'change')}"
        self.show(text, stays=True, event="copied", keys=keys, changes=written, revision=revision)

    def following(self, revision: int, lag_revisions: int, lag_seconds: float) -> None:
        text = f"at revision {revision}, lag {counted(lag_revisions, 'revision')}, {lag_seconds:.0f} s"
        seconds = round(lag_seconds)
        self.show(text, event="following", revision=revision, lag_revisions=lag_revisions, lag_seconds=seconds)

    def retrying(self, reason: str) -> None:
        self.show(f"retrying: {one_line(reason)}", stays=True, event="retrying", reason=reason)

    def show(self, text: str, *, stays: bool = False, **document: Any) -> None:
        if text == self._last:
            return
        self._last = text
        if self._as_json:
            click.echo(json_line(document), nl=False)
        else:
            click.echo(self._erase + text, nl=stays or not self._erase, color=True)

    def close(self) -> None:
        click.echo(self._erase, nl=False, color=True)

    def _is_count_due(self) -> bool:
        if time.monotonic() - self._counted_at < 1:
            return False
        self._counted_at = time.monotonic()
        return True


def _login_reader(
    context: click.Context, parameter: click.Parameter, given: str | None
) -> Callable[[], tuple[str, str]] | None:
    """Return a function that returns the latest user and password of a file."""
    if given is None:
        return None
    path = Path(given)
    latest = _read_login(path)

    def read() -> tuple[str, str]:
        nonlocal latest
        with suppress(OSError, click.BadParameter):  # it is being replaced; the cluster refuses an outdated password
            if path.is_file():
                latest = _read_login(path)
        return latest

    return read


def _read_login(path: Path) -> tuple[str, str]:
    try:
        user, _, password = decode_text(read_file(path)).strip("\r\n").partition(":")
    except NotUtf8 as error:
        raise click.BadParameter(f"{path}: {error.strerror}") from None
    if not password or "\n" in user + password:
        raise click.BadParameter(f"expected one line with user:password in {path}")
    return user.strip().replace("%3A", ":"), password


def _urls_of(side: str, options: dict[str, Any]) -> tuple[str, ...]:
    has_tls = bool(options[f"{side}_ca"] or options[f"{side}_cert"])
    urls = node_urls([options[f"{side}_urls"]], has_tls=has_tls, has_secret=options[f"{side}_auth"] is not None)
    if not urls or not all(url.startswith("http") and url.count("/") == 2 for url in urls):
        raise click.UsageError(f"--{side}: expected addresses without a path, such as http://127.0.0.1:2379")
    refuse_real_cluster(urls)
    return urls


def _tls_of(side: str, options: dict[str, Any]) -> ClientTls:
    ca, cert, key = (options[f"{side}_{name}"] for name in ("ca", "cert", "key"))
    if key and not cert:
        raise click.UsageError(f"--{side}-key is the private key of --{side}-cert, which is missing.")
    try:
        return ClientTls(ca=ca, cert=cert, key=key)
    except ValueError as error:
        raise click.UsageError(f"--{side}-{error}") from None


@click.command()
@click.option("--from", "from_urls", required=True, metavar="URL", help="The source.")
@click.option("--to", "to_urls", required=True, metavar="URL", help="The destination.")
@click.option("--prefix", default="", help="Copy only the keys with this prefix.")
@click.option("--dest-prefix", help="Replaces --prefix in the copied keys.")
@click.option("--check", is_flag=True, help="Only compare; the exit status is 1 if keys differ.")
@click.option("--from-auth", type=SECRET_FILE, callback=_login_reader, help="File with user:password for the source.")
@click.option("--to-auth", type=SECRET_FILE, callback=_login_reader, help="The same for the destination.")
@click.option("--from-ca", type=_FILE, help="CA of the source's certificate.")
@click.option("--to-ca", type=_FILE, help="CA of the destination's certificate.")
@click.option("--from-cert", type=_FILE, help="Client certificate for the source.")
@click.option("--from-key", type=SECRET_FILE, help="Private key of --from-cert.")
@click.option("--to-cert", type=_FILE, help="Client certificate for the destination.")
@click.option("--to-key", type=SECRET_FILE, help="Private key of --to-cert.")
@json_option
def mirror(prefix: str, dest_prefix: str | None, check: bool, as_json: bool, **sides: Any) -> None:
    """Copy keys between etcd and raftkv clusters, and follow their changes until interrupted.

    A URL is the client address of a node, or several separated by commas. The destination range must be empty at the
    first start; a later start resumes.
    """
    prefixes = {"from": os.fsencode(prefix), "to": os.fsencode(prefix if dest_prefix is None else dest_prefix)}
    urls = {side: _urls_of(side, sides) for side in prefixes}
    tls = {side: _tls_of(side, sides) for side in prefixes}
    with ExitStack() as stack:
        output = stack.enter_context(closing(_Output(as_json=as_json)))

        def connect(side: str) -> RemoteEndpoint:
            endpoint = RemoteEndpoint(urls[side], tls=tls[side], login=sides[f"{side}_auth"])
            stack.callback(endpoint.close)
            try:
                endpoint.connect(prefix_bounds(prefixes[side])["key"])
            except EndpointError as error:
                if "user name is empty" in str(error):
                    raise Failure(
                        f"the cluster of --{side} needs a login: use --{side}-auth", "unauthenticated"
                    ) from None
                if REFUSED in str(error):
                    options = f"the options are --{side}-ca, --{side}-cert and --{side}-key"
                    raise Failure(f"{one_line(str(error))}; {options}", "certificate_refused") from None
                raise
            return endpoint

        try:
            mirrored = MirroredRange(
                connect("from"), connect("to"), prefix=prefixes["from"], destination_prefix=prefixes["to"]
            )
            if check:
                _check(mirrored, output)
                return
            signal.signal(signal.SIGTERM, signal.default_int_handler)
            with suppress(KeyboardInterrupt):  # the normal end
                Mirror(mirrored, output, owner=secrets.token_hex(8), now=time.monotonic, sleep=time.sleep).run()
        except MirrorError as error:
            raise Failure(one_line(str(error)), "conflict") from None
        except EndpointError as error:
            raise Failure(one_line(str(error)), "unreachable" if error.is_temporary else "failed") from None


def _check(mirrored: MirroredRange, output: _Output) -> None:
    result = mirrored.compare(time.sleep, output.comparing)
    count = len(result.differences)
    verdict = counted(count, "difference") if count else "no difference"
    summary = (
        f"{verdict} in {'the first ' if count == MAX_DIFFERENCES else ''}{counted(result.keys, 'key')} "
        f"(source at revision {result.source_revision}, destination at {result.destination_revision})"
    )
    output.show(
        "\n".join([*(f"{quoted_key(key)}: {reason}" for key, reason in result.differences), summary]),
        stays=True,
        keys=result.keys,
        source_revision=result.source_revision,
        destination_revision=result.destination_revision,
        differences=[{**key_fields(key), "reason": reason} for key, reason in result.differences],
    )
    if count:
        raise click.exceptions.Exit(1)
