"""The estimate of the memory that a partial message takes."""

import tracemalloc

from twisted.trial.unittest import SynchronousTestCase

from raftkv.protocols.framing import make_unpacker, pack
from raftkv.protocols.object_weight import ObjectWeight
from raftkv.protocols.rpc_port.rpc_messages import RPC_LIMITS
from tests import marks


def weight_of(*pieces):
    weight = ObjectWeight()
    for piece in pieces:
        weight.add(b"\xdc\xff" + piece, 2)
    return weight.size_bytes


class ObjectWeightTests(SynchronousTestCase):
    """:class:`ObjectWeight`."""

    @marks.long
    def test_near_the_real_memory(self):
        """For each kind of value, the unpacker holds at most twice the size of the message and the estimate."""
        for value in ((), ((((0,),),),), {}, {"": {"": {}}}, -20, 2**40, 0.5, b"ab", "ab", "😀" + "a" * 300):
            data = pack([[value] * 100] * 21)[:-1]
            unpacker = make_unpacker(RPC_LIMITS)
            unpacker.feed(data)
            tracemalloc.start()
            self.addCleanup(tracemalloc.stop)
            self.assertEqual([*unpacker], [])
            self.assertLess(tracemalloc.get_traced_memory()[0], 2 * (len(data) + weight_of(data)), value)
            tracemalloc.stop()

    def test_pieces(self):
        """It does not matter where a message is divided, and the content of a value is never taken for a header."""
        numbers = [sign * 0xDCDCDCDCDCDCDCDC // 2**bits for sign in (1, -1) for bits in (1, 33, 49, 56)]
        message = [numbers, 1.5, None, {"a" * 40: b"\xdc" * 300}, ["b"] * 20, b"\xdd" * 70_000, ()]
        data = pack(message)
        whole = weight_of(data)
        self.assertEqual(whole, weight_of(pack([[0] * 8, 0, 0, {"a" * 40: b""}, ["b"] * 20, b"", ()])))
        for place in range(500):
            self.assertEqual(weight_of(data[:place], data[place : place + 1], data[place + 1 :]), whole)
