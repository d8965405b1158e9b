"""Runs each recipe and example in three processes, of which one fails and one is killed.

They use the manual's account ``shop`` on a closed cluster, and the times to live of the examples.
"""

import ast
import os
import re
import select
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from raftkv.client import Delete, Put
from tests.acceptance.example_programs import Site
from tests.acceptance.shop_account import ShopTestCase
from tests.functional.processes import ROOT, TWISTD, environment

EXAMPLES = ROOT / "docs" / "examples"
# Evaluates each line of its input, and prints the result. An exception ends it, through the blocks that it has entered.
CALLER = """
import asyncio, contextlib, sys, raftkv.client.sync
client = raftkv.client.sync.KVClient.from_env()
def step():
    print(repr("working"))
    return eval(input())
with contextlib.ExitStack() as blocks:
    enter = blocks.enter_context
    exec(sys.argv[1])
    while True:
        print(repr(eval(input())))
"""
MANAGE = """
import django_flags
from django.conf import settings
from django.core.management import execute_from_command_line
settings.DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
execute_from_command_line()
"""


class Caller(subprocess.Popen):
    """A process that runs an example."""

    def send(self, expression: str) -> None:
        self.stdin.write(expression.encode() + b"\n")

    def result(self) -> Any:
        assert select.select([self.stdout], [], [], 120)[0], "the caller is silent"
        line = self.stdout.readline()
        assert line, self.stderr.read().decode()
        return ast.literal_eval(line.decode())

    def ask(self, expression: str) -> Any:
        self.send(expression)
        return self.result()

    def fail(self, expression: str = "1 / 0", error: str = "ZeroDivisionError") -> None:
        self.send(expression)
        output = self.communicate(timeout=120)[1].decode()
        assert error in output.splitlines()[-1], output


def next_printing(callers: list[Caller]) -> Caller:
    """Wait until exactly one of the callers has output, and remove it from the list."""
    (ready,), _, _ = select.select([each.stdout for each in callers], [], [], 120)
    return callers.pop([each.stdout for each in callers].index(ready))


def next_working(callers: list[Caller]) -> Caller:
    """Likewise, for a caller that has reached ``step()``."""
    caller = next_printing(callers)
    assert caller.result() == "working"
    return caller


class RecipeTests(ShopTestCase):
    """One test for each file of ``docs/examples`` and each recipe within a page."""

    def processes(self, *command: str) -> list[Caller]:
        options = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        options["preexec_fn"] = lambda: signal.signal(signal.SIGINT, signal.SIG_DFL)  # a background job ignores it
        variables = environment(self.variables, first_path=str(EXAMPLES))
        callers = [Caller(command, env=variables, bufsize=0, start_new_session=True, **options) for _ in range(3)]
        for caller in callers:
            self.addCleanup(caller.__exit__, None, None, None)
            self.addCleanup(caller.kill)
        return callers

    def start(self, *lines: str, then: str = "") -> list[Caller]:
        """Start three callers of the example that the test is named after."""
        name = self._testMethodName.removeprefix("test_")
        imports = [f"from {name} import *"] if (EXAMPLES / f"{name}.py").exists() else []
        callers = self.processes(sys.executable, "-Bc", CALLER, "\n".join([*imports, *lines]))
        for caller in callers if then else ():
            caller.send(then)
        return callers

    def last_in_turn(self, callers: list[Caller]) -> Caller:
        """Let the first caller fail in its turn, kill the second, and return the third in its turn."""
        next_working(callers).fail()
        next_working(callers).kill()
        return next_working(callers)

    def survivor(self, callers: list[Caller], expression: str, expected: Any) -> Caller:
        """Wait until all callers have a result. Then let one fail, kill one, and return the third."""
        for caller in callers:
            self.wait_for_result(caller, expression, expected)
        callers[0].fail()
        callers[1].kill()
        return callers[2]

    def wait_for_result(self, caller: Caller, expression: str, expected: Any) -> None:
        self.wait_until(lambda: caller.ask(expression) == expected, f"{expression} to be {expected}", 120)

    def test_daily_job(self) -> None:
        """The third machine completes the job, and it does not run again."""
        last = self.last_in_turn(self.start(then="run_daily(client, 'report', step)"))
        self.assertEqual((last.ask("None"), last.ask("run_daily(client, 'report', step)")), (True, False))

    def test_every(self) -> None:
        """The run of a killed process is repeated. That of the next one fails, and is not."""
        self.client.set("shop/report", "0")
        job = "client.election('shop/report').every(10**9, lambda leadership: step())"
        callers = self.start("import threading", f"with {job}: threading.Event().wait()")
        next_working(callers).kill()
        second = next_working(callers)
        second.send("1 / 0")
        self.wait_until(lambda: self.client.get("shop/report") != "0", "the run to be stored", 120)
        second.kill()
        election = self.client.election("shop/report")
        self.wait_until(lambda: (info := election.info()).leader and not info.candidates, "the third to lead", 120)
        self.assertEqual(select.select([callers[0].stdout], [], [], 3)[0], [])
        self.assertIn('"error": "ZeroDivisionError"', self.client.get("shop/report.last-run"))

    def test_run_id(self) -> None:
        """A run that is repeated in a later period reads the same id, and the next run reads another one."""
        (read,) = re.findall(r"when the job starts: `(.*?)`", (ROOT / "docs/jobs.md").read_text())
        job = f"client.election('shop/hourly').every(1, lambda leadership: print(repr({read})) or input())"
        callers = self.start("import threading", f"with {job}: threading.Event().wait()")
        first = next_printing(callers)
        run_id = first.result()
        first.kill()
        second = next_printing(callers)
        self.assertEqual(second.result(), run_id)
        self.assertGreater(float(second.ask("")), float(run_id) + 2)

    def test_key_file(self) -> None:
        """The file is there at the start. A failed reload is repeated, and no change is lost during a reload."""
        path = self.folder / "backends.json"
        reload_command = ["sh", "-c", f"cat {path}; echo; read status; exit $status"]
        self.client.set("shop/backends/a", "1")
        caller = self.start()[0]
        self.assertEqual(caller.ask(f"follow(client, 'shop/backends/', {str(path)!r}, {reload_command})"), {"a": "1"})
        self.assertEqual(caller.ask("1"), {"a": "1"})
        self.client.transaction(success=[Delete("shop/backends/a"), Put("shop/backends/b", '"\n')])
        self.assertEqual(caller.ask("0"), {"b": '"\n'})
        caller.send("0")
        self.assertEqual(select.select([caller.stdout], [], [], 7)[0], [])
        self.client.delete("shop/backends/b")
        self.assertEqual(caller.result(), {})
        caller.send("0")

    def test_key_file_while_refused(self) -> None:
        """A reload that is repeated while the cache cannot be read does not end the program."""
        path = self.folder / "backends.json"
        reload_command = ["sh", "-c", f"cat {path}; echo; read status; exit $status"]
        caller = self.start("from key_file import *", "raftkv.client.recipes.cache_program._REFUSED_SECONDS = 0")[0]
        self.assertEqual(caller.ask(f"follow(client, 'shop/backends/', {str(path)!r}, {reload_command})"), {})
        self.refusals_are_expected = True
        self.administer("PUT", "/v1/auth/users/shop", {"roles": []})
        self.wait_until(lambda: self.nodes[0].log().count("refused shop"), "a refusal")
        caller.send("1")
        self.assertEqual(select.select([caller.stdout], [], [], 7)[0], [])
        self.administer("PUT", "/v1/auth/users/shop", {"roles": ["shop"]})
        self.assertEqual(caller.result(), {})
        caller.send("0")

    def test_order_worker(self) -> None:
        """Three workers share the partitions. The third gets all when one is interrupted and one is killed."""
        callers = self.processes(sys.executable, "-B", str(EXAMPLES / "order_worker.py"))

        def are_held_by(workers: list[Caller]) -> bool:
            leaders = [self.client.election(f"shop/orders/{each}").info().leader for each in range(64)]
            pids = {leader and int(leader.label.split(":")[-1]) for leader in leaders}
            return pids == {worker.pid for worker in workers}

        self.wait_until(lambda: are_held_by(callers), "three workers", 120)
        callers[0].send_signal(signal.SIGINT)
        callers[1].kill()
        self.wait_until(lambda: are_held_by(callers[2:]), "the last worker", 120)
        self.client.set("shop/inbox/7/0", "nails")
        self.wait_until(lambda: self.client.get("shop/checkpoints/7") == "1", "the checkpoint", 120)
        self.assertEqual(self.client.get("shop/invoices/7/0"), "invoice for nails")

    def test_shop_service(self) -> None:
        """Under twistd, the service registers, runs its job once with the settings, and cleans up at its stop."""
        self.client.put_many({"shop/settings/batch_size": "7", "shop/mailer": "0"})
        began = time.time()
        services = self.processes(*TWISTD, "--pidfile=", "-ny", str(EXAMPLES / "shop.tac"))
        election = self.client.election("shop/mailer")
        self.wait_until(lambda: election.info().candidates == 2 and self.client.get("shop/mails"), "the run", 120)
        self.assertEqual(self.client.count(prefix="services/shop/"), 3)
        for service in services:
            service.terminate()
            self.assertNotIn(b"Traceback", service.communicate(timeout=120)[0])
        hours = int(time.time() // 3600 - began // 3600)
        self.assertIn(self.client.get("shop/mails"), ["7", "14"][: hours + 1])
        self.assertEqual((self.client.count(prefix="services/shop/"), election.info().leader), (0, None))

    def test_fastapi_settings(self) -> None:
        """Each server follows the setting, and keeps it after a value that the model refuses."""
        callers = self.start(
            "run, life = enter(asyncio.Runner()).run, app.router.lifespan_context(app)",
            "run(life.__aenter__())",
            "blocks.callback(lambda: run(life.__aexit__(None, None, None)))",
        )
        self.client.set("shop/settings/page_size", "50")
        last = self.survivor(callers, "run(page_size())", 50)
        self.client.set("shop/settings/page_size", "501")
        self.wait_for_result(last, "run(page_size()), list(app.state.settings.ignored)", (50, ["page_size"]))

    def test_cron(self) -> None:
        """The shell script starts its job once, also if that run fails or is killed. It reports only real errors."""
        (script,) = re.findall(r"^output=.*?^esac$", (ROOT / "docs/examples.md").read_text(), re.MULTILINE | re.DOTALL)
        self.variables["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        for end, status in (("exit 77", 77), ("kill -9 $$", -signal.SIGKILL)):
            callers = self.processes("sh", "-c", script.replace("make-report", end))
            self.assertEqual([each.communicate(timeout=120) for each in callers], [(b"", b"")] * 3)
            self.assertEqual(sorted(each.returncode for each in callers), sorted([0, 0, status]))
            self.assertEqual(self.client.delete_prefix("shop/").deleted, 1)
        self.refusals_are_expected = True
        for refused in self.processes("sh", "-c", script.replace("shop/", "other/")):
            self.assertIn(b"Error: ", refused.communicate(timeout=120)[1])
            self.assertEqual(refused.returncode, 1)

    def test_semaphore(self) -> None:
        """The slots of a failed and of a killed holder become free."""
        first, second, third = self.start("take = lambda: enter(client.semaphore('shop/printers', 2)).lost")
        self.assertEqual((first.ask("take()"), second.ask("take()")), (False, False))
        third.send("take(), take()")
        self.wait_until(lambda: self.client.count(prefix="shop/") == 3, "the third caller to wait", 120)
        first.fail()
        second.kill()
        self.assertEqual((third.result(), self.client.count(prefix="shop/")), ((False, False), 2))

    def test_one_scheduler(self) -> None:
        """The jobs move on after the process with the scheduler has failed, and after it was killed."""
        callers = self.start(
            "job = lambda: print(repr('working'))",
            "start_scheduler(client, lambda scheduler, _: scheduler.add_job(job, misfire_grace_time=None))",
        )
        last = self.last_in_turn(callers)
        self.assertEqual(last.ask("client.election('shop/scheduler').info().candidates"), 0)

    def test_fastapi_job(self) -> None:
        """The job runs during the lifespan, whose end resigns."""
        callers = self.start("run, life = enter(asyncio.Runner()).run, app.router.lifespan_context(app)")
        for caller in callers:
            self.client.delete("shop/mails")
            self.client.set("shop/mailer", "0")
            caller.ask("run(life.__aenter__())")
            self.wait_for_result(caller, "run(asyncio.sleep(0.1)) or bool(client.get('shop/mails'))", True)
            caller.ask("run(life.__aexit__(None, None, None))")
            self.assertIsNone(self.client.election("shop/mailer").info().leader)

    def test_run_jobs(self) -> None:
        """The command starts its schedule, and resigns after SIGTERM. ``test_django_jobs`` runs its job."""
        caller = self.start()[0]
        caller.send("Command().handle()")
        self.wait_until(lambda: self.client.get("shop/cleanup"), "the first period", 120)
        caller.terminate()
        self.assertEqual(caller.wait(120), 0)
        self.assertIsNone(self.client.election("shop/cleanup").info().leader)

    def test_gunicorn_hooks(self) -> None:
        """With ``--max-requests``, a job keeps its rhythm although no worker lives as long as its interval."""
        site = Site(self.folder / "django", self.variables)
        self.addCleanup(site.kill)
        with self.client.watch("elections/shop/scheduler", timeout=120) as changes:
            site.serve_django("--preload", "--max-requests=12")
            terms, gaps, resigned_at = 0, [], None
            while int(self.client.get("shop/ticks") or 0) < 5:
                if next(changes).type == "delete":
                    resigned_at = time.monotonic()
                    continue
                gaps.append(time.monotonic() - resigned_at if resigned_at else 0)
                terms, resigned_at = terms + 1, None
                self.assertLess(terms, 200, "the job does not run")
        print(f"\n      {terms} leaders, at most {max(gaps):.2f} s between two ", end="")
        runs = site.events("scheduled at .*")
        self.assertEqual({int(re.findall(r":(\d\d)\+", planned)[0]) % 5 for _, planned in runs}, {0})
        self.assertEqual(len({planned for _, planned in runs}), len(runs))
        self.assertGreater(len({pid for pid, _ in runs}), 2)
        site.server.terminate()
        site.server.wait(60)
        self.assertIsNone(self.client.election("shop/scheduler").info().leader)

    def test_celery_schedule(self) -> None:
        """Beats that start at different times plan each task for the same time."""
        callers = self.start(
            "from datetime import UTC, datetime",
            "def plan(minute):",
            " app.now = lambda: datetime(2030, 1, 1, 1, minute, tzinfo=UTC)",
            " schedules = [task['schedule'] for task in app.conf.beat_schedule.values()]",
            " return [minute + round(each.is_due(app.now()).next / 60) for each in schedules]",
        )
        self.assertEqual([each.ask(f"plan({minute})") for minute, each in enumerate(callers, 1)], [[120, 5]] * 3)

    def test_django_flags(self) -> None:
        """Each process follows the flag. Django's commands need no cluster."""
        callers = self.start()
        self.client.set("shop/flags/dark", "on")
        self.survivor(callers, "theme(None).content", b"dark")
        self.nodes[0].kill()
        (self.folder / "manage.py").write_text(MANAGE)
        for command in self.processes(sys.executable, "-B", str(self.folder / "manage.py"), "migrate"):
            output, errors = command.communicate(timeout=120)
            self.assertIn(b"No migrations to apply", output, errors)
            self.assertEqual(command.returncode, 0)

    def test_feature_flags(self) -> None:
        """A flag reaches all callers, and a mistyped one is off."""
        callers = self.start("flags = enter(open_flags(client))")
        self.client.set("shop/flags/dark", "100")
        last = self.survivor(callers, "is_enabled(flags, 'dark', 'ann')", True)
        self.client.set("shop/flags/dark", "100%")
        self.wait_for_result(last, "is_enabled(flags, 'dark', 'ann')", False)

    def test_service_discovery(self) -> None:
        """Only the surviving server remains in the directory."""
        callers = self.start("directory = enter(open_directory(client, 'shop'))")
        for port, caller in enumerate(callers, 1):
            caller.ask(f"bool(enter(announce(client, 'shop', 'web:{port}')))")
        last = self.survivor(callers, "len(directory)", 3)
        self.wait_for_result(last, "len(directory), choose(directory)", (1, "web:3"))

    def test_counters(self) -> None:
        """The callers share one rate limit, and a load completes after others have ended within their files."""
        load = "def load():\n with contextlib.redirect_stdout(None): load_stock(client, rows())"
        rows = (
            "def rows():\n yield 'nails,5'\n with contextlib.redirect_stdout(sys.__stdout__): row = step()\n yield row"
        )
        first, second, last = callers = self.start(load, rows)
        self.assertEqual([each.ask("is_allowed(client, 'ann')") for each in callers * 2], [True] * 3 + [False] * 3)
        self.assertEqual([each.ask("load()") for each in callers], ["working"] * 3)
        first.fail("'malformed'", "ValueError")
        second.kill()
        last.ask("'screws,7'")
        self.assertEqual([record.text for record in self.client.range(prefix="shop/stock/")], ["5", "7"])

    def test_tracing(self) -> None:
        """Each process records its own calls."""
        callers = self.start(
            "from opentelemetry.sdk.trace import SpanProcessor, TracerProvider",
            "provider, processor, names = TracerProvider(), SpanProcessor(), []",
            "processor.on_end = lambda span: names.append(span.name)",
            "provider.add_span_processor(processor)",
            "client = client.from_env(on_call=span_hook(provider.get_tracer('shop')))",
        )
        last = self.survivor(callers, "client.increment('shop/n').value and names", ["raftkv increment"])
        self.assertEqual(last.ask("client.get('shop/n'), names[1:]"), ("3", ["raftkv get"]))

    def test_django_counter(self) -> None:
        """Requests that end under the lock use up no number."""
        pause = "client.update = lambda *given, call=client.update, **more: step() or call(*given, **more)"
        self.assertEqual(self.last_in_turn(self.start(pause, then="next_invoice(None).content")).ask("None"), b"1")

    def test_celery_report(self) -> None:
        """The task runs in one worker at a time, and is retried while the lock is held."""
        pause = "client.set = lambda *given, call=client.set, **more: step() or call(*given, **more)"
        self.last_in_turn(self.start(pause, then="make_report.apply(['monday']).get()")).ask("None")
        self.assertEqual(self.client.get("shop/reports/last"), "monday")

    def test_fastapi_flags(self) -> None:
        """Each server follows the flag."""
        callers = self.start(
            "run, life = enter(asyncio.Runner()).run, app.router.lifespan_context(app)",
            "run(life.__aenter__())",
            "blocks.callback(lambda: run(life.__aexit__(None, None, None)))",
        )
        self.client.set("shop/flags/dark", "on")
        last = self.survivor(callers, "run(theme())", "dark")
        self.client.delete("shop/flags/dark")
        self.wait_for_result(last, "run(theme())", "light")
