"""The parts of ``Batch`` that choose the next call and keep its result. They share its lock."""
