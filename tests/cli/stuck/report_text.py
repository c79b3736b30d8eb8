"""Splits the text report of ``shardlane stuck`` into its entries."""


def errors(text):
    """Returns the entries between the status and the mapping's UUID, which must all be errors."""
    lines = text.partition("\n    mapping ")[0].splitlines()[2:]
    before, *entries = " ".join(" ".join(lines).split()).split("error: ")
    assert before == ""
    return [entry.strip() for entry in entries]


def advice(text):
    """Returns each ``do:`` entry with its command, as one line."""
    return [" ".join(each.replace("\\\n", "").split()) for each in text.split("    do: ")[1:]]
