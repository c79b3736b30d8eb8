"""Makes moto's CloudWatch answer each query from the values of its own metric.

For ``GetMetricData``, moto sorts the dimensions of every stored value for each query, while all
other requests wait. ``GetMetricStatistics`` also counts metrics that have further dimensions. Here,
moto's own code still validates and computes each query, but on a view of the matching values.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from datetime import datetime
from types import SimpleNamespace
from typing import Any

from moto.cloudwatch import models
from moto.cloudwatch.models import CloudWatchBackend, MetricDatumBase

moto_data = CloudWatchBackend.get_metric_data
moto_statistics = CloudWatchBackend.get_metric_statistics
moto_periods = models.daterange


def install() -> None:
    """Patches moto in this process. Calling it again has no effect."""
    for owner, name, replacement in (
        (CloudWatchBackend, "get_metric_data", _get_metric_data),
        (CloudWatchBackend, "get_metric_statistics", _get_metric_statistics),
        (models, "daterange", _list_periods),
    ):
        setattr(owner, name, replacement)


def _build_view(
    data: Iterable[MetricDatumBase], namespace: str, name: str, dimensions: list[dict[str, str]]
) -> Any:
    """Returns a stand-in for the backend that has only the values of one metric.

    The dimensions must match exactly, except that Lambda also has totals of all functions.
    """
    is_total = namespace == "AWS/Lambda" and not dimensions
    matching = [
        datum
        for datum in data
        if datum.filter(namespace, name, dimensions)
        and (is_total or len(datum.dimensions) == len(dimensions))
    ]
    return SimpleNamespace(get_all_metrics=lambda: matching)


def _get_metric_data(
    backend: CloudWatchBackend, queries: list[dict[str, Any]], **options: Any
) -> list[dict[str, Any]]:
    if any("MetricStat" not in query for query in queries):
        # An expression needs the results of the other queries, so they must run together.
        return moto_data(backend, queries, **options)
    data_by_name = defaultdict(list)
    for datum in backend.get_all_metrics():
        data_by_name[datum.name].append(datum)
    results = []
    for query in queries:
        metric = query["MetricStat"]["Metric"]
        name, dimensions = metric["MetricName"], metric.get("Dimensions", [])
        view = _build_view(data_by_name[name], metric["Namespace"], name, dimensions)
        # moto would compare the dimensions again, and can miss those that are in another order.
        stat = query["MetricStat"] | {"Metric": metric | {"Dimensions": []}}
        results += moto_data(view, [query | {"MetricStat": stat}], **options)
    return results


def _get_metric_statistics(
    backend: CloudWatchBackend, namespace: str, name: str, *args: Any, **options: Any
) -> Any:
    view = _build_view(backend.get_all_metrics(), namespace, name, options["dimensions"])
    return moto_statistics(view, namespace, name, *args, **options)


def _list_periods(first: datetime, *args: Any) -> Iterable[datetime]:
    """Starts the periods at a full minute, whereas moto starts them at the first value."""
    return moto_periods(first.replace(second=0, microsecond=0), *args)
