"""Evaluates a synthesized metric math alarm over published values.

It accepts only operators that "Using math expressions" in the CloudWatch User Guide lists, and
treats missing data as that page describes. A series maps each minute that has data to its value.
"""

import ast
import operator
import re
from contextlib import suppress

from shardlane_lab.dashboard import Metric, parse_alarm
from shardlane_lab.metric import Datum, dimensions
from tests.stacks.cloud_assembly import recorded

OPERATORS = {
    ast.Add: operator.add,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
    ast.Gt: operator.gt,
    ast.GtE: operator.ge,
    ast.Eq: operator.eq,
    ast.And: lambda left, right: bool(left and right),
    ast.Or: lambda left, right: bool(left or right),
}


def evaluate(expression, series):
    def combine(op, *nodes):
        sides, points = [visit(node) for node in nodes], {}
        for minute in {minute for side in sides if isinstance(side, dict) for minute in side}:
            values = (side.get(minute, 0) if isinstance(side, dict) else side for side in sides)
            with suppress(ZeroDivisionError):
                points[minute] = OPERATORS[type(op)](*values)
        return points

    def visit(node):
        match node:
            case ast.Constant(int() as number):
                return number
            case ast.Name(name):
                return series[name]
            case (
                ast.BinOp(left, op, right)
                | ast.Compare(left, [op], [right])
                | ast.BoolOp(op, [left, right])
            ):
                return combine(op, left, right)
            case ast.Call(ast.Name("IF"), [condition, then, ast.Constant(otherwise)]):
                tests, values = visit(condition).items(), visit(then)
                return {at: values.get(at, 0) if holds else otherwise for at, holds in tests}
        raise AssertionError(f"unsupported metric math: {ast.unparse(node)}")

    assert set(re.findall(r"\b[a-z]\w*", expression)) == set(series)
    source = re.sub(r"\b(AND|OR)\b", lambda word: word[0].lower(), expression)
    return visit(ast.parse(source, mode="eval").body)


def firing_minutes(alarm, data, start_ms, minutes):
    """Returns the minutes, counted from 1, after which the alarm is in the ALARM state."""
    result, *queries = alarm["Metrics"]
    metrics = recorded(data, start_ms, minutes)
    series = {query["Id"]: metrics.points(parse_metric(query["MetricStat"])) for query in queries}
    points = evaluate(result["Expression"], series)
    values = [Datum("Math", "Result", (), value, at * 60_000) for at, value in points.items()]
    on_result = {"Namespace": "Math", "MetricName": "Result", "Statistic": "Sum", "Period": 60}
    states = parse_alarm("", alarm | on_result).history(recorded(values, 0, minutes))
    return [minute for minute, state in enumerate(states, 1) if state == "ALARM"]


def parse_metric(stat):
    metric = stat["Metric"]
    return Metric(
        namespace=metric["Namespace"],
        name=metric["MetricName"],
        dimensions=dimensions(**{pair["Name"]: pair["Value"] for pair in metric["Dimensions"]}),
        stat=stat["Stat"],
        period_s=stat["Period"],
    )
