"""APScheduler in one process at a time, among all that call ``start_scheduler``."""

import atexit
from socket import gethostname
from threading import Event, Lock, Thread

from apscheduler.schedulers.background import BackgroundScheduler

from raftkv.client import RaftKVError


class ClockScheduler(BackgroundScheduler):
    """Counts intervals from a fixed date, so that a new leader does not start them again."""

    def add_job(self, func, trigger=None, *args, **options):
        if trigger == "interval":
            options.setdefault("start_date", "2024-01-01T00:00:00Z")
        return super().add_job(func, trigger, *args, **options)


def start_scheduler(client, add_jobs):
    """Call ``add_jobs(scheduler, leadership)`` whenever this process is elected, and run these jobs.

    Return a function that waits for the running jobs, resigns, and closes the client. It also runs at exit.
    """
    stopping, leading = Event(), Lock()

    def lead(leadership):
        with leading:
            if not stopping.is_set():
                scheduler = ClockScheduler()  # a new one, since shutdown() ends its threads for good
                add_jobs(scheduler, leadership)
                scheduler.start()
                while not (leadership.lost or stopping.wait(0.1)):
                    pass
                scheduler.pause()
                scheduler.get_jobs()  # waits for a job that is being started, unlike shutdown()
                scheduler.shutdown(wait=not leadership.lost)
            if not leadership.lost:
                leadership.resign()

    def campaign():
        try:
            client.election("shop/scheduler").lead(lead, gethostname())
        except RaftKVError:
            if not stopping.is_set():
                raise

    def stop():
        stopping.set()
        if thread.is_alive():  # not in the child of a fork
            with leading:
                client.close()  # so a waiting candidate is not elected while it exits

    thread = Thread(target=campaign, daemon=True)
    thread.start()
    atexit.register(stop)
    return stop
