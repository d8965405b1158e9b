"""A tenant that needs little, and must get it beside the greedy one, while each of its credentials ends many times.

It has a namespace of its own, except with aetcd, since etcd's API has only ``default``. It begins when the limits are
reached, so that even its client ids come from the reserve.
"""

import asyncio
import itertools
import time
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest.mock import patch

import aetcd
import grpc

from raftkv.client.sync import KVClient
from raftkv.errors import Compacted
from tests.functional.canaries import PASSWORD
from tests.tools.rehearsal.clients import judged
from tests.tools.rehearsal.cluster import ELECTION, FULL_DISK, MODEST, NO_RESPONSE, OPENED, USER, basic
from tests.tools.rehearsal.cluster_setup import CALL_SECONDS, ELECTION_SECONDS, LOCK_SECONDS, LOGIN_SECONDS
from tests.tools.rehearsal.connections import LOST_LOGIN
from tests.tools.rehearsal.greedy_tenant import REFUSED, GreedyTenant
from tests.tools.rehearsal.journal import OUTAGE, Fault, counted
from tests.tools.rehearsal.scenario import Rehearsal

_TOKEN_FILE = "modest.token"
_PAUSE_SECONDS = 2
_LEAST_LIFETIMES = 10
_CERTIFICATE = "client certificate"

_LIFETIMES = {
    name: counted(f"modest tenant: lifetimes of its {name}")
    for name in ("etcd token", "login", "token file", _CERTIFICATE)
}
_ROUNDS = {name: counted(f"modest tenant: rounds of {name}") for name in ("aetcd", "KVClient", "raftkv lock")}


def start_tenants(run: Rehearsal) -> None:
    """Start both tenants. The operator waits for that, so that the modest one has all the time of the seed."""
    cluster, greedy = run.cluster, GreedyTenant(run)
    greedy.take_all()
    run.journal.say("  the greedy tenant has reached the limits")
    run.spawn(lambda run: greedy.keep_asking())
    run.journal.wait_until(partial(_write_token_file, run), "a token")
    run.spawn(renew_token_file)
    run.spawn(lambda run: asyncio.run(use_aetcd(run)))
    run.spawn(use_client, "login", {"user": MODEST, "password": PASSWORD})
    run.spawn(use_client, "token file", {"token": (cluster.folder / _TOKEN_FILE).read_text})
    run.spawn(run_jobs, "--token-file", _TOKEN_FILE)
    if cluster.ca:
        path = cluster.authority().user_path(MODEST)
        cluster.authority().add_user(MODEST)
        run.spawn(use_client, _CERTIFICATE, {"cert": path, "key": path.with_suffix(".key")})
        run.spawn(run_jobs, "--cert", path, "--key", path.with_suffix(".key"))


def check_tenants(run: Rehearsal, seconds: float) -> None:
    """Print the lifetimes. In a seed that is long enough, they are ten each, and every limit was reached."""
    counts = run.journal.counts
    lifetimes = {name: counts[row] for name, row in _LIFETIMES.items() if run.cluster.ca or name != _CERTIFICATE}
    run.journal.say(f"  lifetimes: {', '.join(f'{name} {count}' for name, count in lifetimes.items())}")
    if seconds >= 1.5 * _LEAST_LIFETIMES * LOGIN_SECONDS:
        missing = [f"only {count} lifetimes: {name}" for name, count in lifetimes.items() if count < _LEAST_LIFETIMES]
        missing += [f"never: {row}" for row in (*REFUSED.values(), *_ROUNDS.values()) if not counts[row]]
        if missing:
            run.journal.late("the tenants did too little", "; ".join(missing), seconds)


def _round_counter(run: Rehearsal, client: str, credential: str) -> Callable[[], None]:
    """Return the function that counts a successful round, and the lifetimes of a credential up to it."""
    began, row = time.monotonic(), _LIFETIMES[credential]

    def count() -> None:
        run.journal.count(_ROUNDS[client])
        run.journal.count(row, int((time.monotonic() - began) // LOGIN_SECONDS) - run.journal.counts[row])

    return count


# -- the token file ----------------------------------------------------------------------------------------------------


def _write_token_file(run: Rehearsal) -> bool:
    for node in run.cluster.nodes:
        try:
            response = node.request("POST", "/v1/auth/tokens", {"ttl": LOGIN_SECONDS}, headers=basic(MODEST), limit=2)
        except NO_RESPONSE:
            continue
        if response.status == 200:
            new = run.cluster.folder / "new.token"
            new.write_text(response.json["token"])
            new.replace(run.cluster.folder / _TOKEN_FILE)
            return True
    return False


def renew_token_file(run: Rehearsal) -> None:
    """Replace the token four times in each lifetime, like an agent of a secret store."""
    while run.pause(LOGIN_SECONDS / 4):
        run.journal.wait_until(
            lambda: _write_token_file(run) or run.journal.was_disturbed(OUTAGE, since=time.monotonic()), "a token"
        )


# -- the blocking client and the command -------------------------------------------------------------------------------


def use_client(run: Rehearsal, credential: str, keywords: dict[str, Any]) -> None:
    """Use one client for one of everything that the greedy tenant has used up. Each watch is a new connection."""
    urls, key = [node.url for node in run.cluster.nodes], credential.replace(" ", "-")
    client = KVClient(urls, ca=run.cluster.ca, namespace=MODEST, timeout=CALL_SECONDS, **keywords)
    count = _round_counter(run, "KVClient", credential)
    while run.pause(_PAUSE_SECONDS):
        with judged(run, f"the modest tenant with its {credential}"):
            with client.lock(key, ttl=LOCK_SECONDS, wait=2 * LOCK_SECONDS), client.lease(LOCK_SECONDS) as lease:
                client.set(f"{key}/leased", "", lease=lease)
                revision = client.set(key, "", ttl=LOCK_SECONDS).revision
            try:
                with client.watch(key, from_revision=revision) as watch:
                    next(iter(watch))
            except Compacted:
                continue  # by the operator
            count()


def run_jobs(run: Rehearsal, *credential: object) -> None:
    """Run one job after another under ``raftkv lock``; each outlasts the credential with which it begins."""
    options = ("--namespace", MODEST, "--ttl", LOCK_SECONDS, "--timeout", CALL_SECONDS, *credential)
    for lifetimes in itertools.chain([1.25], itertools.repeat(3)):
        began = time.monotonic()
        try:
            job = ("--", "sleep", lifetimes * LOGIN_SECONDS)
            run.cluster.run("lock", f"job{credential[0]}", *options, *job, as_operator=False)
            run.journal.count(_ROUNDS["raftkv lock"])
        except Fault as error:
            if run.journal.was_disturbed(FULL_DISK, since=began) and "disk" in str(error):
                run.journal.count("expected: calls refused on a full disk")
            elif not run.ending.is_set():
                run.journal.unserved("a job of the modest tenant has failed", str(error), LOCK_SECONDS)
        if not run.pause(_PAUSE_SECONDS):
            return


# -- aetcd -------------------------------------------------------------------------------------------------------------


async def _connected(run: Rehearsal) -> aetcd.Client:
    """Return a client that has logged in. aetcd has neither TLS nor several addresses, so it gets another channel."""
    cluster = run.cluster
    target = "ipv4:" + ",".join(node.settings["httpAddr"] for node in cluster.nodes)
    options = [("grpc.enable_http_proxy", 0), ("grpc.max_reconnect_backoff_ms", 1000)]
    options.append(("grpc.default_authority", "localhost"))
    connect = partial(grpc.aio.insecure_channel, target, options)
    if cluster.ca:
        connect = partial(
            grpc.aio.secure_channel, target, grpc.ssl_channel_credentials(cluster.ca.read_bytes()), options
        )
    client = aetcd.Client(username=USER, password=PASSWORD, timeout=CALL_SECONDS)
    with patch.object(aetcd.rpc, "insecure_channel", lambda target, options: connect()):
        await client.connect()
    return client


async def use_aetcd(run: Rehearsal) -> None:
    """Log in once, and do the same as the blocking client. aetcd repeats no call, so it sees the operator's actions."""
    journal, client, count = run.journal, None, _round_counter(run, "aetcd", "etcd token")
    while not run.ending.is_set():
        began = time.monotonic()
        try:
            client = client or await _connected(run)
            await _aetcd_round(client)
            count()
        except aetcd.RevisionCompactedError:
            journal.count("expected: watches compacted")
        except aetcd.ClientError as error:
            message, since = f"aetcd: {error!r}", began - ELECTION_SECONDS
            is_unavailable = isinstance(error, aetcd.ConnectionFailedError | aetcd.ConnectionTimeoutError)
            if run.ending.is_set():
                return
            if "auth token" in message:
                journal.unserved(LOST_LOGIN, message, LOGIN_SECONDS)
                client = None
            elif "lease not found" in message:
                journal.unserved("a healthy client lost its lock", message, LOCK_SECONDS)
            elif journal.was_disturbed(FULL_DISK, since=since) and (is_unavailable or "space exceeded" in message):
                journal.count("expected: calls refused on a full disk")
            elif journal.was_disturbed(OPENED, since=since) and "authentication is not enabled" in message:
                journal.count("expected: logins of aetcd to an open cluster")
            elif not is_unavailable:
                journal.fault("a call was refused", message)
            elif journal.was_disturbed(ELECTION, *(node.name for node in run.cluster.nodes), since=since):
                journal.count("expected: calls of aetcd to a node that is away")
            else:
                journal.unserved("a call had no result", message, time.monotonic() - since)
        await asyncio.sleep(_PAUSE_SECONDS)


async def _aetcd_round(client: aetcd.Client) -> None:
    key = f"{MODEST}/{time.monotonic()}".encode()  # a failed round leaves its lock behind
    async with client.lock(key + b"/lock", ttl=LOCK_SECONDS) as lock:
        revision = (await client.put(key, b"", lease=lock.lease)).header.revision
        event = await client.watch_once(key, timeout=CALL_SECONDS, start_revision=revision)
        if isinstance(event, Exception):  # aetcd returns the error of a stream
            aetcd.exceptions._handle_exception(event)
        await lock.refresh()
    await lock.lease.revoke()
