"""The DynamoDB table of Powertools' idempotency utility."""

import uuid


def create_table(dynamodb):
    table = f"seen-{uuid.uuid4()}"
    dynamodb.create_table(
        TableName=table,
        BillingMode="PAY_PER_REQUEST",
        KeySchema=[{"AttributeName": "id", "KeyType": "HASH"}],
        AttributeDefinitions=[{"AttributeName": "id", "AttributeType": "S"}],
    )
    return table


def stored_ids(dynamodb, table):
    return [item["id"]["S"] for item in dynamodb.scan(TableName=table)["Items"]]


def delete_ids(dynamodb, table, prefix):
    for stored_id in stored_ids(dynamodb, table):
        if stored_id.startswith(prefix):
            dynamodb.delete_item(TableName=table, Key={"id": {"S": stored_id}})


def pass_one_minute(dynamodb, table):
    pass_minutes(dynamodb, table, 1)


def pass_minutes(dynamodb, table, minutes):
    """Moves the stored deadlines, because Powertools reads the system clock."""
    for item in dynamodb.scan(TableName=table)["Items"]:
        for name, minute in (("expiration", 60), ("in_progress_expiration", 60_000)):
            if name in item:
                item[name] = {"N": str(int(item[name]["N"]) - minutes * minute)}
        dynamodb.put_item(TableName=table, Item=item)
