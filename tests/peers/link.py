"""A TCP proxy that delays bytes like a long link: link.py LISTEN_HOST TARGET_HOST ROUND_TRIP_MS PORT...

A connection takes one round trip to open, and has at most WINDOW bytes in flight. Slow start and losses are not
modelled."""

import asyncio
import contextlib
import functools
import sys

WINDOW = 4 << 20  # Linux's default limit for the send buffer of a connection
LISTEN, TARGET, ROUND_TRIP_S = sys.argv[1], sys.argv[2], int(sys.argv[3]) / 1000


async def carry(reader, writer):
    loop, travelling, acknowledged = asyncio.get_running_loop(), asyncio.Queue(), asyncio.Queue()

    async def send():
        in_flight, piece = 0, None
        while piece != b"":
            while in_flight >= WINDOW:
                in_flight -= await acknowledged.get()
            piece = await reader.read(1 << 18)
            in_flight += len(piece)
            travelling.put_nowait((loop.time() + ROUND_TRIP_S / 2, piece))

    async def deliver():
        while (next_piece := await travelling.get())[1]:
            due, piece = next_piece
            await asyncio.sleep(due - loop.time())
            writer.write(piece)
            await writer.drain()
            loop.call_later(ROUND_TRIP_S / 2, acknowledged.put_nowait, len(piece))

    with contextlib.closing(writer), contextlib.suppress(OSError):
        await asyncio.gather(send(), deliver())


async def connect(port, near_reader, near_writer):
    await asyncio.sleep(ROUND_TRIP_S)
    with contextlib.closing(near_writer), contextlib.suppress(OSError):
        far_reader, far_writer = await asyncio.open_connection(TARGET, port, limit=1 << 20)
        await asyncio.gather(carry(near_reader, far_writer), carry(far_reader, near_writer))


async def main():
    for port in map(int, sys.argv[4:]):
        await asyncio.start_server(functools.partial(connect, port), LISTEN, port, limit=1 << 20)
    await asyncio.Event().wait()


asyncio.run(main())
