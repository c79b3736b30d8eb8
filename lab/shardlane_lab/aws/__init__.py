"""The local AWS: Lambda functions and event source mappings, and other services from moto."""
