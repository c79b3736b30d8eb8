"""The database examples of the manual, and the tables and functions that they assume."""

import sys
from contextlib import contextmanager, nullcontext
from functools import cache
from types import SimpleNamespace
from urllib.parse import urlsplit

from aws_lambda_powertools.utilities.batch import process_partial_response
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot
from shardlane.parking.stores import MemoryParkingStore
from tests.e2e.docs.blocks import named

SCHEMA = "create table orders (id int primary key, cents int not null)"


class Base(DeclarativeBase):
    pass


class OrderRow(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    cents: Mapped[int]


@cache
def django_order():
    """Configure Django, which a process can do only once, and return the model of an order."""
    import django
    from django.conf import settings
    from django.db import models

    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql"}})
    django.setup()

    class Order(models.Model):
        id = models.IntegerField(primary_key=True)
        cents = models.IntegerField()

        class Meta:
            app_label, db_table = "shop", "orders"

    return Order


@contextmanager
def django_connected(url, options):
    """Point Django at a database, and yield the model of an order."""
    from django.db import connection

    order, parts = django_order(), urlsplit(url)
    address = {"HOST": parts.hostname, "PORT": parts.port, "USER": parts.username}
    connection.settings_dict.update(address, NAME=parts.path[1:], OPTIONS=options)
    try:
        yield order
    finally:
        connection.close()
        connection.close_pool()


def flask_shop(url, **engine_options):
    """Return the module ``shop`` of a Flask app."""
    from flask import Flask
    from flask_sqlalchemy import SQLAlchemy

    app, db = Flask("shop"), SQLAlchemy()
    app.config.update(SQLALCHEMY_DATABASE_URI=url, SQLALCHEMY_ENGINE_OPTIONS=engine_options)
    db.init_app(app)

    class Order(db.Model):
        __tablename__ = "orders"
        id = db.Column(db.Integer, primary_key=True)
        cents = db.Column(db.Integer)

    return SimpleNamespace(app=app, db=db, Order=Order)


def function_of(handler, around_batch=nullcontext):
    """Return a function that parks bad records, and calls the processor within ``around_batch``."""
    lot = ParkingLot(consumer="billing", store=MemoryParkingStore())
    processor = KeyedBatchProcessor(on_failure=FailurePolicy.park(lot))

    @processor.entrypoint
    def lambda_handler(event, context):
        with around_batch():
            return process_partial_response(event, handler, processor, context)

    return lambda_handler


def documented_test(lambda_handler, monkeypatch):
    """Return the test of the testing guide for this function."""
    monkeypatch.setitem(sys.modules, "billing", SimpleNamespace(lambda_handler=lambda_handler))
    exec(named("bad-row-test").text, names := {})
    return names["test_a_bad_row_loses_no_other_row"]
