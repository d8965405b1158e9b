"""APScheduler in one process at a time, among all that call ``start_scheduler``."""

from socket import gethostname
from threading import Thread

from apscheduler.schedulers.background import BackgroundScheduler


def start_scheduler(client, add_jobs):
    """Call ``add_jobs(scheduler, leadership)`` whenever this process is elected, and run these jobs."""

    def lead(leadership):
        scheduler = BackgroundScheduler()  # a new one, since shutdown() ends its threads for good
        add_jobs(scheduler, leadership)
        scheduler.start()
        leadership.when_lost()
        scheduler.shutdown(wait=False)

    Thread(target=client.election("shop/scheduler").lead, args=(lead, gethostname()), daemon=True).start()
