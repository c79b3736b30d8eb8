"""Reads Lambda's event, and checks the function's response against it."""
