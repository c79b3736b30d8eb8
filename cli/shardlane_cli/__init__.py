"""The ``shardlane`` command, which diagnoses, repairs and runs Kinesis consumers."""
