"""A plugin may put its whole state into one chunk of a snapshot."""

import tracemalloc

import msgpack

from coterie.protocols.replica.snapshot import PIECE_BYTES, VERSION, Header, Reader, encode

HEADER = Header(VERSION, 1, 1, 1, 0, 0, 0, 0, b"")
CHUNK = bytes(5 * PIECE_BYTES + 1)


def test_a_large_chunk_has_the_bytes_that_the_packer_would_write():
    stream = b"".join(encode(HEADER, [("blobs", [CHUNK])]))
    unpacker = msgpack.Unpacker()
    unpacker.feed(stream)
    assert b"".join(map(msgpack.packb, unpacker)) == stream
    assert list(Reader(1).feed(stream)) == [("blobs", CHUNK)]


def test_a_large_chunk_is_encoded_without_a_whole_copy():
    tracemalloc.start()
    try:
        for _ in encode(HEADER, [("blobs", [CHUNK])]):
            pass
        assert tracemalloc.get_traced_memory()[1] < len(CHUNK) * 0.7
    finally:
        tracemalloc.stop()
