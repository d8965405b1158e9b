"""A poll in one process: ``twistd -ny one_timer.tac``."""

from twisted.application.internet import TimerService
from twisted.application.service import Application

from raftkv.client import ElectedService, KVClient

application = Application("shop")
client = KVClient.from_env()
elected = ElectedService(client.election("shop/timer"))
elected.setServiceParent(application)
TimerService(1, lambda: client.increment("shop/polls")).setServiceParent(elected)
