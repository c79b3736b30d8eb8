"""Limits how fast keys are parked, or records dropped, while nothing succeeds.

A failure among successes is specific to its key. A failure without any success may be an outage,
in which the stream is the better place for records to wait. So successes earn credit, and parking
a new key spends it. Time earns a little credit too, because a retried batch may contain no healthy
key. Dropping cannot be undone and never uses that credit.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable
from itertools import islice

SUCCESS = 100
"""What one handled record earns, and what one failure costs if it looks like an outage."""
BAD_RECORD_COST = 1
MAX_BALANCE = 5 * SUCCESS
FIRST_INTERVAL_S = 10.0
MAX_INTERVAL_S = 90.0
"""Two execution environments that alternate on one shard still park under 100 keys per hour."""
MAX_TRACKED_RECORDS = 10_000


class Credit:
    """The credit of one processor or subscription. Several threads may share it.

    Args:
        lock: The lock of the ``LimitState`` that owns this credit.
    """

    def __init__(self, now_s: Callable[[], float], lock: threading.Lock) -> None:
        self._now_s, self._lock = now_s, lock
        self._has_earned = False
        self._earned = SUCCESS
        self._granted = 0
        """Credit that came from time."""
        self._interval_s = FIRST_INTERVAL_S
        self._next_grant_s: float | None = None
        self._retrying: OrderedDict[Hashable, None] = OrderedDict()
        self._prepaid: OrderedDict[Hashable, None] = OrderedDict()

    def earn(self, count: int) -> None:
        """Add the credit for ``count`` handled records. The caller holds the lock."""
        self._has_earned = True
        if self._earned < MAX_BALANCE:
            self._earned = min(MAX_BALANCE, self._earned + count * SUCCESS)
        self._interval_s, self._next_grant_s = FIRST_INTERVAL_S, None
        while count and self._retrying:
            _remember(self._prepaid, self._retrying.popitem()[0])
            count -= 1

    def retrying(self, record_id: Hashable) -> None:
        """Note the first outage-like failure of a record that will be attempted again.

        A success between its attempts pays for it in advance. A batch makes its last attempts
        after all of its successes, and the balance alone would cover only five of them.
        """
        with self._lock:
            if record_id not in self._prepaid:
                _remember(self._retrying, record_id)

    def prepay(self, record_id: Hashable) -> None:
        """Let the record be settled free of charge, because it was admitted in another way."""
        with self._lock:
            _remember(self._prepaid, record_id)

    def is_prepaid(self, record_id: Hashable) -> bool:
        with self._lock:
            return record_id in self._prepaid

    def accepted_in_part(self, rejected_ids: Iterable[Hashable], accepted: int) -> None:
        """Let each record that a bulk call accepted pay for one that it rejected. The balance
        alone would cover only five outage errors."""
        for record_id in islice(rejected_ids, accepted):
            self.prepay(record_id)

    @property
    def balance(self) -> int:
        return self._earned

    def inherit(self, balance: int) -> None:
        """Continue with the balance of a process that ended, unless this one has earned its own."""
        with self._lock:
            if not self._has_earned and balance < self._earned:
                self._earned = balance

    def is_short(self, *, outage: bool) -> bool:
        """Return whether another success is needed to pay for such a failure."""
        with self._lock:
            return self._earned < (SUCCESS if outage else BAD_RECORD_COST)

    def spend(self, record_id: Hashable, *, outage: bool, reversible: bool) -> bool:
        """Pay for parking a key (``reversible``) or dropping a record, if the credit suffices."""
        cost = SUCCESS if outage else BAD_RECORD_COST
        with self._lock:
            if record_id in self._prepaid:
                del self._prepaid[record_id]
                return True
            now_s = self._now_s()
            if self._next_grant_s is None:
                self._next_grant_s = now_s + self._interval_s
            if self._earned >= cost:
                self._earned -= cost
            elif reversible and self._granted >= cost:
                self._granted -= cost
            elif reversible and now_s >= self._next_grant_s:
                self._granted = SUCCESS - cost
                if outage:
                    self._interval_s = min(MAX_INTERVAL_S, 2 * self._interval_s)
                self._next_grant_s = now_s + self._interval_s
            else:
                return False
            self._retrying.pop(record_id, None)
            return True


def _remember(records: OrderedDict[Hashable, None], record_id: Hashable) -> None:
    records[record_id] = None
    if len(records) > MAX_TRACKED_RECORDS:
        records.popitem(last=False)
