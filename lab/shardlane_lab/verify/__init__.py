"""``shardlane-lab verify``: checks shardlane's assumptions about AWS on a temporary stack.

The ``run`` module runs the steps in order. ``aws`` or ``local`` provides the stack, ``scenario``
sends records that trigger faults and collects the ``evidence``, ``checks`` compares the evidence
with each assumption, and ``report`` formats the result.
"""
