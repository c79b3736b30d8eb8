"""Retries one batch as Lambda's event source mapping does."""

TIMEOUT = "timeout"
"""The result of an invocation that timed out, and therefore reported no position."""


def deliver_batch(invoke, max_deliveries):
    """Deliver a batch until it succeeds, at most ``max_deliveries`` times.

    ``invoke(first)`` delivers the records from position ``first`` on. It returns the position that
    the function reported, None if the function reported no failure, or ``TIMEOUT``. The next
    delivery starts at the reported position, or at the same position after a timeout.

    Returns:
        The result of each delivery. The last one is None if the batch succeeded.
    """
    first, results = 0, []
    while first is not None and len(results) < max_deliveries:
        results.append(invoke(first))
        if results[-1] != TIMEOUT:
            first = results[-1]
    return results
