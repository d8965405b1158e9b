"""Save this as ``APP/management/commands/run_jobs.py``, and start it with ``python manage.py run_jobs``."""

import signal
import sys
import threading
from datetime import timedelta

from django.contrib.auth import get_user_model
from django.core.management.base import BaseCommand
from django.utils import timezone

from raftkv.client.sync import KVClient


def deactivate_idle_users(leadership):
    idle = get_user_model().objects.filter(last_login__lt=timezone.now() - timedelta(days=365))
    idle.update(is_active=False)


class Command(BaseCommand):
    def handle(self, *args, **options):
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
        with KVClient.from_env() as client, client.election("shop/cleanup").every(3600, deactivate_idle_users):
            threading.Event().wait()
