"""The turnstile in front of the channel's lock."""

import threading
import time

import pytest

from shardlane.consumer.threads import Turnstile
from tests.shardlane.consumer.realtime import TIMEOUT_S


@pytest.mark.parametrize(("stay_s", "visits"), [(0, 50), (0.01, 1)], ids=["polling", "blocking"])
def test_the_turnstile_admits_every_thread_one_at_a_time(stay_s, visits):
    turnstile, inside, occupancy = Turnstile(), [], []

    def visit():
        for _ in range(visits):
            if not turnstile.try_enter():
                turnstile.enter()
            inside.append(None)
            time.sleep(stay_s)  # Releases the GIL, as a key function with I/O does.
            occupancy.append(len(inside))
            inside.pop()
            turnstile.leave()

    threads = [threading.Thread(target=visit, daemon=True) for _ in range(32)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(TIMEOUT_S)
    assert occupancy == [1] * (32 * visits)
