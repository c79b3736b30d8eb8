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


def test_slow_connection_reaches_a_message_behind_hundreds_of_kept_ones(account, capsys):
    account.receive_s = 0.15
    *others, last = account.put(901)
    for record in others:
        account.discard([record], "shipping")
    account.discard([last])
    assert account.resend("--function", "billing") == 1
    assert (account.handled, account.visible()) == (numbers([last]), 900)
    assert "stopped" not in capsys.readouterr().out


def test_kept_message_does_not_end_the_resend_of_messages_that_were_not_counted(account):
    account.invoke_s = 2.0
    other, *records = account.put(300)
    account.discard([other], "shipping")
    for record in records:
        account.discard([record], "billing", 1)
    assert account.resend("--function", "billing") == 1
    assert account.handled == numbers(records)


def test_resend_ends_within_minutes_while_another_function_keeps_adding_messages(account):
    other, own = account.put(2)
    account.discard([own])
    for after_s in range(3_600):
        account.discard([other], "shipping", after_s)
    started_s = account.clock.now_s
    assert account.resend("--function", "billing") == 1
    assert account.handled == numbers([own])
    assert account.clock.now_s - started_s < 600


def test_resend_ends_while_its_own_messages_keep_arriving_beside_a_kept_one(account):
    other, own = account.put(2)
    account.discard([other], "shipping")
    for after_s in range(2_000):
        account.discard([own], "billing", after_s)
    assert account.resend("--function", "billing") == 1
    assert 1_000 < len(account.handled) < 2_000
    assert len(account.handled) + len(account.bodies) == 2_001


def test_early_end_is_reported_and_its_advice_reaches_the_missed_message(account, capsys):
    account.receive_s = 0.05
    *others, missed = account.put(2_001)
    for position, record in enumerate(others):  # Half of them arrive after the count.
        account.discard([record], "shipping", position // 1_000)
    account.discard([missed], "billing", 1)
    assert account.resend("--function", "billing") == 1
    output = " ".join(capsys.readouterr().out.split())
    for text in ("The resend stopped", "may have missed other messages", "Without --function"):
        assert text in output
    assert "hidden" not in output
    assert (account.handled, account.visible()) == ([], 2_001)

    assert account.resend() == 0
    assert (account.handled, account.bodies) == (numbers([missed]), {})
