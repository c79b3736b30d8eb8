"""Measures allocations. Their size depends on the Python version, so compare only ratios."""

import gc
import tracemalloc


def peak_bytes(run):
    run()  # The first call imports modules and fills caches.
    gc.collect()
    tracemalloc.start()
    try:
        run()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
