"""Stores records that cannot be handled, and redrives them in order.

A key whose record failed is parked. Its later records are stored behind that record until a
redrive has handled all of them. docs/development/parking-protocol.md describes the protocol.
"""
