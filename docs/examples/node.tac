"""A Twisted application with a node inside: ``twistd -ny node.tac``."""

from twisted.application.internet import TimerService
from twisted.application.service import Application
from twisted.internet import reactor

from raftkv.client import KVClient
from raftkv.embedding import embed_node


def stop(error):
    """Decide what happens when the node cannot continue. This application stops, too."""
    print("the node has failed:", error)
    reactor.stop()  # type: ignore[misc]  # type checkers need a plugin for Twisted's interfaces


application = Application("shop")

node = embed_node("node.yaml", on_failure=stop)
node.setServiceParent(application)

client = KVClient(f"http://{node.http_addr}")
TimerService(1.0, client.increment, "seconds-open").setServiceParent(application)
