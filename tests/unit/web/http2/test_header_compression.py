"""HPACK, compared with the ``hpack`` library (B107)."""

from random import Random

import hpack
from twisted.trial.unittest import SynchronousTestCase

from raftkv.web.http2.header_compression import HeaderDecoder, encode_fields, encode_response_head
from raftkv.web.http2.http2_frames import Http2Code, Http2Error
from tests import marks


class HeaderCompressionTests(SynchronousTestCase):
    """Both directions."""

    def test_static_table(self) -> None:
        """All 61 entries are those of the library."""
        for index in range(1, 62):
            block = bytes([128 + index])
            self.assertEqual(HeaderDecoder(999).decode(block), dict(hpack.Decoder().decode(block, raw=True)))

    def test_random_blocks(self) -> None:
        """Blocks with all bytes, long indexes, evictions and changes of the table size are decoded."""
        random = Random(1)
        encoder, decoder = hpack.Encoder(), HeaderDecoder(10**6)
        known = [(b"%d" % number, b"v") for number in range(100)]
        for _ in range(400):
            if random.random() < 0.03:
                encoder.header_table_size = random.choice((0, 30, 100, 4096, 4096, 4096))
            size = random.choice((0, 1, 5) * 15 + (126, 127, 128, 300, 4100))
            fields = [*random.sample(known, 9), (random.choice((b":path", b"token", b"7")), random.randbytes(size))]
            block = encoder.encode([(*field, random.random() < 0.1) for field in fields], random.random() < 0.7)
            self.assertEqual(decoder.decode(block), dict(fields))

    @marks.long
    def test_damaged_blocks(self) -> None:
        """A damaged block is refused if the library refuses it, and otherwise has the same fields."""
        random = Random(2)
        intact = hpack.Encoder().encode([(":path", "/etcdserverpb.KV/Put"), ("te", "trailers"), ("te", "trailers")])
        for _ in range(3000):
            damaged = bytearray(intact)
            damaged[random.randrange(len(damaged))] = random.randrange(256)
            block = bytes(damaged[: random.randrange(2 * len(damaged))])
            try:
                expected = dict(hpack.Decoder().decode(block, raw=True))
            except hpack.HPACKError:
                self.assertRaises(Http2Error, HeaderDecoder(65536).decode, block)
            else:
                self.assertEqual(HeaderDecoder(65536).decode(block), expected)

    def test_malformed(self) -> None:
        """Index 0, endless integers, EOS, long padding and a late change of the table size are refused."""
        for block in (b"\x80", b"\xff" * 99, b"\x01\x84\xff\xff\xff\xff", b"\x01\x81\xff", b"\x82\x20", b"\x20" * 99):
            error = self.assertRaises(Http2Error, HeaderDecoder(999).decode, block)
            self.assertEqual(error.code, Http2Code.COMPRESSION_ERROR)

    def test_encoding(self) -> None:
        """A decoder without a table reads responses, with values of any length."""
        for status, length in ((200, 0), (200, 126), (200, 127), (415, 254), (415, 255), (200, 20000)):
            decoder = hpack.Decoder()
            decoder.max_allowed_table_size = 0
            found = decoder.decode(encode_response_head(status, b"a/b") + encode_fields((b"x", b"y" * length)))
            self.assertEqual(found, [(":status", str(status)), ("content-type", "a/b"), ("x", "y" * length)])
