"""Sends three orders to the local stream. The amount of Bob's first order is a string."""

import json
import os
import sys

import boto3

ORDERS = [
    ("alice", {"id": 1, "cents": 1200}),
    ("bob", {"id": 2, "cents": "990"}),
    ("bob", {"id": 3, "cents": 800}),
]

if "AWS_ENDPOINT_URL_KINESIS" not in os.environ:
    sys.exit("This script writes only to the local stream. Run `. out/env` first.")
kinesis = boto3.client("kinesis")
for customer, order in ORDERS:
    kinesis.put_record(StreamName="orders", PartitionKey=customer, Data=json.dumps(order))
