"""Test load and latency samples, shared by the measurement functions and the lab."""
