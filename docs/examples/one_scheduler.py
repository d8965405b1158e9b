"""APScheduler in one process at a time, among all that call ``start_scheduler``."""

from apscheduler.schedulers.background import BackgroundScheduler


class ClockScheduler(BackgroundScheduler):
    """Counts intervals from a fixed date, so that a new leader does not start them again."""

    def add_job(self, func, trigger=None, *args, **options):
        if trigger == "interval":
            options.setdefault("start_date", "2024-01-01T00:00:00Z")
        return super().add_job(func, trigger, *args, **options)


def start_scheduler(client, add_jobs):
    """Call ``add_jobs(scheduler, leadership)`` whenever this process is elected. Return a function that stops."""

    def schedule(leadership):
        scheduler = ClockScheduler()  # a new one, since shutdown() ends its threads for good
        add_jobs(scheduler, leadership)
        scheduler.start()
        leadership.wait_for_stop()
        scheduler.pause()
        scheduler.get_jobs()  # waits for a job that is being started, unlike shutdown()
        scheduler.shutdown()

    return client.election("shop/scheduler").run(schedule).start().stop
