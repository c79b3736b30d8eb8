"""Plays failures against a Lambda consumer in virtual time."""
