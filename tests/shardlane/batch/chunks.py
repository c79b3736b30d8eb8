"""Makes a test function call its processor several times in one invocation."""


def merged(responses):
    """Combine batch responses into one that reports the earliest failure."""
    failures = [item for each in responses for item in each["batchItemFailures"]]
    return {"batchItemFailures": sorted(failures, key=lambda item: item["itemIdentifier"])[:1]}


def in_chunks(function, size, is_decorated=True):
    """Change ``function`` to process each event in chunks of ``size`` records, and return it."""
    write = function.function

    def chunked(event, context):
        entries = event["Records"]
        chunks = [entries[at : at + size] for at in range(0, len(entries), size)]
        return merged(write({"Records": chunk}, context) for chunk in chunks)

    function.function, function.is_decorated = chunked, is_decorated
    return function
