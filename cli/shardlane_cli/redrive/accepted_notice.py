"""Says where to look for resent records that a function accepted but may not have handled."""

from __future__ import annotations

import argparse
from functools import partial

from shardlane_cli.common.aws import Clients, format_account_options, read_optional
from shardlane_cli.common.mappings import read_function_variables
from shardlane_cli.common.terminal import wrap_text
from shardlane_cli.common.text import format_options, format_shell_command
from shardlane_cli.lot.location import Lot

_ACCEPTED_RECORDS_NOTICE = "The function may have parked or dropped records that it accepted."


def print_accepted_records_notice(
    functions: set[str], args: argparse.Namespace, clients: Clients
) -> None:
    """Says where to look for records that the functions accepted but may not have handled."""
    commands, all_stop = [], True
    for function in sorted(functions):
        variables = read_optional([], "", None, partial(read_function_variables, clients, function))
        all_stop &= (variables or {}).get("FAILURE_POLICY") == "stop"
        if variables is None or _may_have_parked(variables, args, clients):
            options = format_options(function=function, table=args.table, consumer=args.consumer)
            commands.append(["shardlane", "parked", *options, *format_account_options(args)])
    if commands:
        print(wrap_text(f"{_ACCEPTED_RECORDS_NOTICE} Check its log and its parked keys:"))
        print(*map(format_shell_command, commands), sep="\n")
    elif not all_stop:
        print(wrap_text(f"{_ACCEPTED_RECORDS_NOTICE} Check its log."))


def _may_have_parked(variables: dict[str, str], args: argparse.Namespace, clients: Clients) -> bool:
    """Returns whether to suggest the parked keys of a function with these environment variables.

    Under ``stop`` and ``drop``, a function parks only the records of keys that are already parked.
    """
    table = args.table or variables.get("PARKING_TABLE")
    consumer = args.consumer or variables.get("PARKING_CONSUMER")
    if not (table and consumer):
        return False
    if variables.get("FAILURE_POLICY") not in ("stop", "drop"):
        return True
    lot = Lot(clients, argparse.Namespace(function=None, table=table, consumer=consumer))
    return read_optional([], "", False, lambda: bool(lot.store.keys(lot.consumer, 1)))
