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


def pass_one_minute(dynamodb, table):
    """Moves the stored deadlines, because Powertools reads the system clock."""
    for item in dynamodb.scan(TableName=table)["Items"]:
        for name, minute in (("expiration", 60), ("in_progress_expiration", 60_000)):
            if name in item:
                item[name] = {"N": str(int(item[name]["N"]) - minute)}
        dynamodb.put_item(TableName=table, Item=item)
