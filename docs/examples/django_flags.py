"""A Django application in one file, with flags and a job: ``gunicorn django_flags:application``."""

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

from raftkv.client.sync import KVClient

client = KVClient.from_env()
flags = client.cache("shop/flags/", start_within=2, fallback={"dark": "off"})
flags.start()


def theme(request):
    return HttpResponse("dark" if flags.get("dark") == "on" else "light")


def add_jobs(scheduler, leadership):
    """Only gunicorn_hooks.py needs this, for its scheduler."""
    scheduler.add_job(lambda: client.increment("shop/ticks", lock=leadership), "interval", seconds=5)


urlpatterns = [path("theme", theme)]
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["127.0.0.1", "localhost"])
application = get_wsgi_application()
