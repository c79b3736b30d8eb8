"""Sets the variables that `KeyedConsumer` provides. Tests keep the parking table in memory."""

import os

os.environ |= {"FAILURE_POLICY": "park", "PARKING_TABLE": "any", "PARKING_CONSUMER": "billing"}
