"""Parks the records of a batch, and holds their keys until the batch is acknowledged."""
