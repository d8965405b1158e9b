"""A schedule that is the same for each leader."""

from celery import Celery
from celery.schedules import crontab

app = Celery()
app.conf.beat_schedule = {
    "report": {"task": "shop.report", "schedule": crontab(hour=3, minute=0)},  # not timedelta(days=1)
    "mail": {"task": "shop.mail", "schedule": crontab(minute="*/5")},  # not 300
}
