"""Keeps a batch within its invocation's timeout."""
