"""Settings, a registration and an hourly job in a service: ``twistd -ny shop.tac``."""

from dataclasses import dataclass

from twisted.application.service import Application, Service
from twisted.internet.defer import inlineCallbacks

from raftkv.client import KVClient


@dataclass(frozen=True)
class Settings:
    batch_size: int = 20


@inlineCallbacks
def send_mail(leadership):
    yield client.increment("shop/mails", by=settings.current.batch_size)


client = KVClient.from_env()
settings = client.settings("shop/settings/", Settings)
registration = client.register_service("shop", address="10.0.0.5:80", start_within=2)
mailer = client.election("shop/mailer").every(3600, send_mail)


class Shop(Service):
    def startService(self):
        super().startService()
        self.starting = self.start()

    @inlineCallbacks
    def start(self):
        yield settings.start()
        yield registration.start()
        yield mailer.start()

    @inlineCallbacks
    def stopService(self):
        super().stopService()
        yield self.starting
        yield mailer.stop()
        yield registration.stop()
        yield client.close()


application = Application("shop")
Shop().setServiceParent(application)
