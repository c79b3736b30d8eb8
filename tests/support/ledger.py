"""The check of loss and order that the test harnesses share. It knows nothing about the library.

A harness tells the ledger which records were written, in order, and what the handlers committed.
A record may be committed again, because delivery is at least once.
"""

from collections import Counter, defaultdict, deque


class Ledger:
    """A record is any hashable value. Callers with several threads must hold their own lock."""

    def __init__(self, keys=()):
        """``keys`` has the keys of the records 0, 1, 2 and so on."""
        self.key_of = {}
        self.effects = Counter()
        """How often each record was committed."""
        self.breaches = []
        self._uncommitted = defaultdict(deque)
        for record, key in enumerate(keys):
            self.write(record, key)

    def write(self, record, key):
        self.key_of[record] = key
        self._uncommitted[key].append(record)

    def commit(self, record):
        self.check_order(record)
        self.effects[record] += 1

    def check_order(self, record, together=()):
        """Return whether each earlier record of the key is committed or in the same bulk call."""
        key = self.key_of[record]
        waiting, overtaken = self._uncommitted[key], []
        while waiting and waiting[0] in self.effects:
            waiting.popleft()
        if record not in waiting:
            return True
        for each in waiting:
            if each == record:
                break
            if not (each in self.effects or each in together or self.may_be_passed(each)):
                overtaken.append(each)
        if overtaken:
            self.breach(f"{record} of {key} starts before {overtaken} were handled")
        return not overtaken

    def may_be_passed(self, record):
        """Whether later records may run without this one, for example because it was dropped."""
        return False

    def breach(self, text):
        self.breaches.append(text)

    def missing(self):
        return [
            each for each in self.key_of if not (each in self.effects or self.may_be_passed(each))
        ]

    def assert_complete_and_ordered(self, note=""):
        assert self.breaches[:5] == [], note
        assert self.missing() == [], note


def assert_complete_and_ordered(key_of, committed, note=""):
    """Check a finished run. ``key_of`` maps every record, in the stream's order, to its key."""
    ledger = Ledger()
    for record, key in key_of.items():
        ledger.write(record, key)
    for record in committed:
        ledger.commit(record)
    ledger.assert_complete_and_ordered(note)
