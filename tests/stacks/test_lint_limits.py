"""``lint`` cannot import the CDK, so it has copies of the limits that ``KeyedConsumer`` checks."""

from shardlane_cli.lint import inspected, rules
from stacks.constructs import function_checks, mapping_props


def test_lint_and_the_construct_have_the_same_limits():
    assert rules.MIN_RETRIES == function_checks.TIMEOUTS_PER_HANG
    assert rules.MIN_RECOMMENDED_PARK_RETRIES == mapping_props.MIN_RECOMMENDED_PARK_RETRIES
    assert rules.MIN_TIMEOUT_TIMES_MEMORY == function_checks.MIN_TIMEOUT_TIMES_MEMORY
    assert rules.MAX_RECORD_KIB == function_checks.MAX_RECORD_KIB


def test_lint_and_the_construct_assume_the_same_function_defaults():
    assert inspected.DEFAULT_TIMEOUT_S == function_checks.DEFAULT_TIMEOUT_S
    assert inspected.DEFAULT_MEMORY_MB == function_checks.DEFAULT_MEMORY_MB
