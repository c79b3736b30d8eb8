"""Simulates failures of a Lambda consumer in virtual time."""
