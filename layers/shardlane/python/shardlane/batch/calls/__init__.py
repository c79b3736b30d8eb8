"""Calls the handler, and applies the failure rules to what it raises."""
