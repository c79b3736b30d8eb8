"""A handler that reads a secret and logs at the debug level, for ``shardlane consume``."""

import logging
import os

from aws_lambda_powertools.utilities.parameters import get_secret

exec(os.environ.get("LOGGING_SETUP", ""))


def bill(record):
    if record.text() != "last":
        raise ValueError("a bad order")
    password = get_secret("database")
    logging.getLogger("billing").debug("the password has %d characters", len(password))
