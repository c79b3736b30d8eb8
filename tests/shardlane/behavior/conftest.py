"""Runs each test once for every kind of consumer."""

import inspect

import pytest

from tests.shardlane.behavior.consumers import Kcl, Lambda, Worker
from tests.shardlane.consumer.sim.stage import play


@pytest.fixture(params=[Lambda, Worker, Kcl], ids=lambda kind: kind.name)
def consumer(request):
    """The test receives an instance, which is created on its event loop."""
    return request.param


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    test = pyfuncitem.obj
    given = {name: pyfuncitem.funcargs[name] for name in inspect.signature(test).parameters}
    play(lambda stage: test(**given | {"consumer": given["consumer"](stage)}))
    return True
