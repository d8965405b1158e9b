"""A scheduler in each worker: ``gunicorn -c gunicorn_hooks.py -w 2 django_flags:application``."""


def post_worker_init(worker):
    from django_flags import add_jobs, client
    from one_scheduler import start_scheduler

    worker.stop_scheduler = start_scheduler(client, add_jobs)


def worker_exit(server, worker):
    if hasattr(worker, "stop_scheduler"):
        worker.stop_scheduler()
