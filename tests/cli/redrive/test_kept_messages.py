"""A resend ends although the messages that it keeps become visible again."""

import pytest

from tests.cli.redrive.timed_account import HANG_S, account, numbers

__all__ = ["account"]


@pytest.mark.parametrize("more_arrive", [False, True])
def test_resend_ends_among_hundreds_of_another_functions_messages(account, more_arrive):
    account.receive_s, account.invoke_s = 0.05, 1.0
    records = account.put(700)
    for position, record in enumerate(records):
        account.discard([record], "shipping" if position % 7 else "billing")
    for after_s in range(30, HANG_S, 30) if more_arrive else ():
        account.discard(records[:1], "shipping", after_s)
    others = {id_: body for id_, body in account.bodies.items() if "shipping" in body}
    assert account.resend("--function", "billing") == 1
    assert (account.handled, account.bodies) == (numbers(records[::7]), others)
    assert account.visible() >= 600


def test_kept_message_that_returns_many_times_does_not_end_a_long_resend(account, capsys):
    account.invoke_s = 2.0
    other, *records = account.put(300)
    account.discard([other], "shipping")
    for record in records:
        account.discard([record])
    assert account.resend("--function", "billing") == 1
    assert account.handled == numbers(records)
    assert "stopped" not in capsys.readouterr().out


def test_early_end_is_reported_and_its_advice_reaches_the_missed_message(account, capsys):
    account.receive_s = 0.05
    *others, missed = account.put(2_001)
    for record in others:
        account.discard([record], "shipping")
    account.discard([missed])
    assert account.resend("--function", "billing") == 1
    output = " ".join(capsys.readouterr().out.split())
    for text in ("of about 2,001 messages", "may have missed other messages", "Without --function"):
        assert text in output
    assert "hidden" not in output
    assert (account.handled, account.visible()) == ([], 2_001)

    assert account.resend() == 0
    assert (account.handled, account.bodies) == (numbers([missed]), {})
