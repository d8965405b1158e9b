"""A Django application in one file: ``gunicorn --preload -k gevent django_counter:application``."""

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

from raftkv.client.sync import KVClient

client = KVClient.from_env(timeout=30)  # one for the program; each worker gets its own connections


def next_invoice(request):
    with client.lock("shop/invoices"):
        record = client.update("shop/invoices/last", lambda text: str(int(text or 0) + 1))
    return HttpResponse(record.text)


urlpatterns = [path("invoices", next_invoice)]
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["127.0.0.1", "localhost"])
application = get_wsgi_application()
