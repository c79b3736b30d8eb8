"""A parking store that never responds to one request, on a stepped clock."""

from concurrent.futures import Future
from contextlib import contextmanager
from queue import SimpleQueue
from threading import Event
from unittest.mock import patch

from shardlane.parking.stores import MemoryParkingStore
from tests.support.faulty_store import hooked


@contextmanager
def silent_store(request, clock):
    """Requests run on real threads. Waiting for ``request`` advances ``clock`` by the whole
    timeout of that wait, and waiting for any other takes no time."""
    has_responded, release = SimpleQueue(), Event()

    def hang(name):
        if name == request:
            has_responded.put(False)
            release.wait()

    class SteppedFuture(Future):
        def result(self, timeout):
            self.add_done_callback(lambda _: has_responded.put(True))
            if not has_responded.get(timeout=60):
                clock.now_s += timeout
            return super().result(0)

    store = hooked(MemoryParkingStore(), hang)
    type(store).blocking = True
    try:
        with patch("shardlane.parking.retries.Future", SteppedFuture):
            yield store
    finally:
        release.set()
