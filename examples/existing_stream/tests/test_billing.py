"""Tests the handler behind a simulated event source mapping, in virtual time.

The `kinesis_mapping` fixture comes from shardlane-lab.
"""

import billing


def test_a_bad_order_blocks_only_its_customer(kinesis_mapping):
    mapping = kinesis_mapping(billing.lambda_handler)
    mapping.put_all([({"id": 1}, "alice"), ({}, "bob"), ({"id": 3}, "bob"), ({"id": 4}, "carol")])
    mapping.run(30)
    assert mapping.handled() == ['{"id": 1}', '{"id": 4}']


def test_parked_orders_are_billed_in_sequence_after_a_fix(kinesis_mapping, monkeypatch):
    mapping = kinesis_mapping(billing.lambda_handler)
    mapping.put_all([({}, "bob"), ({"id": 3}, "bob")])
    mapping.run(30)
    assert mapping.handled() == []
    monkeypatch.setattr(billing, "bill", lambda record: record.json().get("id"))
    mapping.run(300)
    assert mapping.handled() == ["{}", '{"id": 3}']
