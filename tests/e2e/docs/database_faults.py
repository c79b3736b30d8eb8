"""An empty table of orders on a real server, and the faults that a test can cause there."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import ClassVar

import psycopg
import pymysql

from bench.databases import HOST
from tests.e2e.docs.database_recipes import SCHEMA
from tests.e2e.docs.database_relay import Relay
from tests.support.database_servers import wait_until

USER = "billing"


class Shop:
    """The function connects through ``relay``. The test has its own, direct connections."""

    def __init__(self, stack, port, proxy_port=None):
        self.stack, self.port, self.has_proxy = stack, port, proxy_port is not None
        self._observer = self._connect()
        self._create()
        self.relay = stack.enter_context(closing(Relay(proxy_port or port)))

    def execute(self, *statements, connection=None):
        """Return the first column of the last statement's rows."""
        with (connection or self._observer).cursor() as cursor:
            for statement in statements:
                cursor.execute(statement)
            return [row[0] for row in cursor.fetchall()] if cursor.description else []

    def committed(self):
        return self.execute("select id from orders order by id")

    def url(self, scheme):
        return f"{scheme}://{USER}@{HOST}:{self.relay.port}/{self.database}"

    @contextmanager
    def rejecting(self, number, how):
        """Reject this row with a CHECK constraint, or with a statement in a trigger."""
        if how == "check":
            self.execute(f"alter table orders add constraint rejected check (id <> {number})")
            yield
            self.execute("alter table orders drop constraint rejected")
        else:
            self.execute(*(each.format(number, self._errors[how]) for each in self._reject))
            yield
            self.execute(self._accept)

    @contextmanager
    def deadlock_at(self, number):
        """The first insert of this row locks A and then B, while a rival does the opposite."""
        rival = self._connect()

        def compete():
            try:
                wait_until(lambda: self.execute(self._rival_may_start, connection=rival)[0])
                self.execute(self._lock_a, connection=rival)  # It raises if it is the victim.
            finally:
                rival.rollback()

        self.execute(*(each.format(number) for each in self._deadlock_trigger))
        self.execute(*self._rival_begins, connection=rival)
        with ThreadPoolExecutor(1) as pool:
            competing = pool.submit(compete)
            yield
            competing.result()


class PostgreSQL(Shop):
    database = "postgres"
    accept_null = "alter table orders alter cents drop not null"
    _errors: ClassVar = {"date": "perform '2026-02-30'::date", "raise": "raise 'rejected'"}
    _reject = (
        "create function reject() returns trigger language plpgsql as $$ begin {1}; end $$",
        "create trigger reject before insert on orders for each row when (new.id = {0}) "
        "execute function reject()",
    )
    _accept = "drop trigger reject on orders"
    _deadlock_trigger = (
        "create sequence inserts",
        """create function deadlock() returns trigger language plpgsql security definer as $$ begin
            if nextval('inserts') > 1 then return new; end if;
            set local deadlock_timeout = '10ms';
            perform pg_advisory_xact_lock(1);
            while not exists (select from pg_locks where objid = 1 and not granted) loop
                perform pg_sleep(0.01);
            end loop;
            perform pg_advisory_xact_lock(2);
            return new;
        end $$""",
        "create trigger deadlock before insert on orders for each row when (new.id = {}) "
        "execute function deadlock()",
    )
    _rival_begins = ("set deadlock_timeout = '1h'", "begin", "select pg_advisory_xact_lock(2)")
    _rival_may_start = "select count(*) from pg_locks where locktype = 'advisory' and objid = 1"
    _lock_a = "select pg_advisory_xact_lock(1)"

    def end_sessions(self):
        sessions = f"select pid from pg_stat_activity where usename = '{USER}'"
        ended = set(self.execute(f"select pid, pg_terminate_backend(pid) from ({sessions}) own"))
        wait_until(lambda: ended.isdisjoint(self.execute(sessions)))

    def demote(self):
        self._set_read_only("on")

    def promote(self):
        """Accept writes in new sessions. Only a proxy's sessions become writable too."""
        if self.has_proxy:
            self._set_read_only("off")
        else:
            self.execute(f"alter role {USER} set default_transaction_read_only = off")

    def _set_read_only(self, value):
        def has_reloaded():
            with psycopg.connect(host=HOST, port=self.port, user="postgres") as new:
                return self.execute("show transaction_read_only", connection=new) == [value]

        self.execute(f"alter system set default_transaction_read_only = {value}")
        self.execute("select pg_reload_conf()")
        wait_until(has_reloaded)

    def _connect(self):
        options = "-c default_transaction_read_only=off"
        address = {"host": HOST, "port": self.port, "user": "postgres"}
        return self.stack.enter_context(
            psycopg.connect(**address, options=options, autocommit=True)
        )

    def _create(self):
        self.end_sessions()
        if not self.execute(f"select 1 from pg_roles where rolname = '{USER}'"):
            self.execute(f"create role {USER}")
        self._set_read_only("off")
        self.execute(f"alter role {USER} login")
        self.execute(f"alter role {USER} reset all", "drop schema public cascade")
        self.execute("create schema public", f"grant usage on schema public to {USER}")
        self.execute(SCHEMA, f"grant all on orders to {USER}")


class MariaDB(Shop):
    database = "shop"
    accept_null = "alter table orders modify cents int"
    _errors: ClassVar = {
        "date": "insert into days values ('2026-02-30')",
        "raise": "signal sqlstate '45000' set message_text = 'rejected'",
    }
    _reject = (
        "create table days (day date)",
        "create trigger reject before insert on orders for each row "
        "if new.id = {0} then {1}; end if",
    )
    _accept = "drop trigger reject"
    _deadlock_trigger = (
        "create sequence inserts",
        "create table locks (name char primary key, n int)",
        "insert into locks values ('a', 0), ('b', 0)",
        "create table ballast (n int)",
        """create trigger deadlock before insert on orders for each row
        if new.id = {} then if nextval(inserts) = 1 then
            update locks set n = n + 1 where name = 'a';
            update locks set n = n + 1 where name = 'b';
        end if; end if""",
    )
    _rival_begins = (
        "begin",
        "insert into ballast select seq from seq_1_to_1000",  # The smaller transaction is aborted.
        "update locks set n = n + 1 where name = 'b'",
    )
    _rival_may_start = (
        "select variable_value > 0 from information_schema.global_status "
        "where variable_name = 'innodb_row_lock_current_waits'"
    )
    _lock_a = "update locks set n = n + 1 where name = 'a'"

    def end_sessions(self):
        sessions = f"select id from information_schema.processlist where user = '{USER}'"
        self.execute(f"kill user {USER}")
        wait_until(lambda: not self.execute(sessions))

    def demote(self):
        self.execute("set global read_only = on")

    def promote(self):
        """Accept writes in new sessions. A session keeps the global privileges of its login."""
        self.execute(f"grant read_only admin on *.* to {USER}")

    def _connect(self):
        connection = pymysql.connect(host=HOST, port=self.port, user="root", autocommit=True)
        self.execute("create database if not exists shop", "use shop", connection=connection)
        return self.stack.enter_context(connection)

    def _create(self):
        self.end_sessions()
        self.execute("set global read_only = off", "drop database shop", "create database shop")
        self.execute("delete from mysql.global_priv where user = ''", "flush privileges")
        self.execute(f"create or replace user {USER}", f"grant all on shop.* to {USER}")
        self.execute("use shop", SCHEMA)
