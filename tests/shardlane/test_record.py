from __future__ import annotations

import base64
import copy
import gzip
import inspect
import itertools
import json
import pickle
import shutil
import subprocess
import sys
import zlib
from decimal import Decimal
from random import Random
from typing import Any

import pytest
from aws_lambda_powertools.utilities.data_classes.kinesis_stream_event import KinesisStreamRecord
from boto3.dynamodb.types import TypeSerializer

from shardlane import PARTITION_KEY_HEADER, BadRecord, Record
from tests.support.entries import CONSUMER_ARN, SHARD, entry, sequence
from tests.support.full_setup import require_library


def record_of(raw: dict[str, Any]) -> Record:
    return Record.from_event(raw)


def plain(**fields: Any) -> Record:
    values: dict[str, Any] = {
        "stream": "order-events",
        "shard_id": SHARD,
        "sequence_number": sequence(0),
        "partition_key": "alice",
        "data": b'{"n": 1}',
        "arrival_ms": 1_780_000_000_071,
    }
    return Record(**(values | fields))


def test_a_record_exposes_every_field_of_its_event_entry() -> None:
    record = record_of(entry(0, "alice", b'{"n": 1}'))
    assert record.stream == "order-events"
    assert record.shard_id == SHARD
    assert record.sequence_number == sequence(0)
    assert record.sub_sequence_number == 0
    assert record.partition_key == "alice"
    assert record.data == b'{"n": 1}'
    assert record.arrival_ms == 1_780_000_000_071
    assert record.value is None
    assert record.json() == {"n": 1}
    assert record.text() == '{"n": 1}'


def test_a_registered_consumers_arn_names_the_stream() -> None:
    assert record_of(entry(0, arn=CONSUMER_ARN)).stream == "order-events"


def test_the_view_of_an_event_equals_the_record_made_of_its_fields() -> None:
    view = record_of(entry(0, "alice", b'{"n": 1}'))
    assert view == plain()
    assert hash(view) == hash(plain())
    assert view != plain(sub_sequence_number=1)
    assert view != "alice"


def test_a_record_is_frozen() -> None:
    record = plain()
    with pytest.raises(AttributeError, match="frozen"):
        record.data = b"other"
    with pytest.raises(AttributeError, match="frozen"):
        del record.data
    with pytest.raises(AttributeError, match="no attribute 'payload'"):
        record.payload  # noqa: B018


def test_a_record_survives_pickling_for_a_process_pool() -> None:
    view = record_of(entry(0, "alice", b'{"n": 1}'))
    assert pickle.loads(pickle.dumps(view)) == plain()


def test_repr_shows_the_place_and_nothing_of_the_content() -> None:
    shown = repr(plain(partition_key="secret-key", data=b"secret-data"))
    assert sequence(0) in shown
    assert "secret" not in shown


@pytest.mark.parametrize("record", [record_of(entry(0, "alice", b'{"n": 1}')), plain()])
def test_a_record_has_the_kinesis_attribute_of_powertools(record: Record) -> None:
    assert record.kinesis.partition_key == "alice"
    assert record.kinesis.sequence_number == sequence(0)
    assert record.kinesis.data_as_json() == {"n": 1}
    assert record.kinesis.approximate_arrival_timestamp == 1780000000.071


def test_an_inner_record_has_its_own_key_and_data_and_the_outer_place() -> None:
    inner = record_of(entry(0, "outer", b"packed")).inner(2, "inner", b"mine")
    assert (inner.sequence_number, inner.sub_sequence_number) == (sequence(0), 2)
    assert (inner.partition_key, inner.data, inner.stream) == ("inner", b"mine", "order-events")
    assert inner.kinesis.data_as_bytes() == b"mine"


def test_with_value_adds_a_value_and_keeps_the_fields() -> None:
    view = record_of(entry(0, "alice", b'{"n": 1}')).with_value(7)
    assert view.value == 7
    assert view == plain()
    assert view.kinesis.partition_key == "alice"


@pytest.mark.parametrize("data", ["@@@@", "e30", "e30=\n", "e30==", "é", 5, None, ["e30="]])
def test_data_that_is_not_base64_is_refused(data: object) -> None:
    record = record_of(entry(0, data=b"") | {"kinesis": entry(0)["kinesis"] | {"data": data}})
    with pytest.raises(BadRecord, match=r"kinesis\.data is"):
        record.data  # noqa: B018


def test_an_empty_payload_is_valid() -> None:
    assert record_of(entry(0, data=b"")).data == b""


@pytest.mark.parametrize(
    ("raw", "field", "message"),
    [
        (entry(0) | {"eventID": "x"}, "shard_id", "eventID"),
        (entry(0) | {"eventSourceARN": None}, "stream", "eventSourceARN"),
        (entry(0, approximateArrivalTimestamp="soon"), "arrival_ms", "'soon'"),
        (entry(0, approximateArrivalTimestamp=None), "arrival_ms", "None"),
        (entry(0, approximateArrivalTimestamp=float("nan")), "arrival_ms", "nan"),
    ],
)
def test_a_damaged_field_is_refused_when_it_is_used(
    raw: dict[str, Any], field: str, message: str
) -> None:
    record = record_of(raw)
    assert record.data == b"{}"
    with pytest.raises(BadRecord, match=message):
        getattr(record, field)


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"", "not JSON"),
        (b"{", "not JSON"),
        (b"{} {}", "not JSON"),
        (b"\xff", "not UTF-8 text: invalid start byte at byte 0"),
        pytest.param(b"[" * 200_000, "nested too deeply", id="deep"),
        (b"\x1f\x8b", "compressed with gzip"),
    ],
)
@pytest.mark.usefixtures("without_collector")
def test_data_that_is_not_json_is_refused_without_repeating_it(data: bytes, message: str) -> None:
    with pytest.raises(BadRecord, match=message):
        plain(data=data).json()


@pytest.mark.parametrize(
    ("data", "value"),
    [(b' \n{"a": 1}\t\r\n', {"a": 1}), (b" 1", 1), (b"null", None), (b'"x"', "x")],
)
def test_json_may_have_white_space_around_it(data: bytes, value: object) -> None:
    assert plain(data=data).json() == value


def test_a_parked_record_becomes_an_event_again() -> None:
    raw: Any = plain().to_event()
    assert base64.b64decode(raw["kinesis"]["data"]) == b'{"n": 1}'
    assert raw["eventID"] == f"{SHARD}:{sequence(0)}"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("text", ['{"a": "é"}', "1", "[NaN, -Infinity]", '"\ud800"'])
def test_json_reads_what_json_loads_reads(text, encoding):
    data = text.encode(encoding, "surrogatepass")
    assert repr(plain(data=data).json()) == repr(json.loads(data))


def test_headers_name_the_origin():
    assert plain().headers == {
        PARTITION_KEY_HEADER: "alice",
        "kinesis-sequence-number": sequence(0),
        "kinesis-shard-id": SHARD,
    }
    assert "partition-key" in plain().headers
    assert "partition-key" not in plain(partition_key=None).headers


@pytest.mark.parametrize("compress", [gzip.compress, zlib.compress])
@pytest.mark.parametrize("data", [bytes(100_000), Random(0).randbytes(100_000)], ids=["0", "noise"])
def test_gunzip_stops_at_its_limit(compress, data):
    record = plain(data=compress(data))
    assert record.gunzip() == record.gunzip(100_000) == record.gunzip(0) == data
    with pytest.raises(BadRecord, match="more than 99999 bytes"):
        record.gunzip(most_bytes=99_999)


def test_gunzip_reads_every_member():
    record = plain(data=b"".join(map(gzip.compress, (b"one", b"", b"two"))))
    assert record.gunzip() == b"onetwo"
    with pytest.raises(BadRecord, match="more than 3 bytes"):
        record.gunzip(3)


@pytest.mark.parametrize(
    "padding", [b"", b"\n", b"\r\n", b" \t", bytes(4), bytes(20_000) + b"\n"], ids=len
)
def test_gunzip_reads_every_stream_after_any_padding(padding):
    # 9 to 15 select zlib's window sizes, and 31 selects gzip.
    sizes = [*range(9, 16), 31]
    for first, second in itertools.product(sizes, sizes):
        streams = [(b"one", first), (b"", second), (b"two", second), (b"!", first)]
        data = b"".join(zlib.compress(text, wbits=bits) + padding for text, bits in streams)
        assert plain(data=data).gunzip() == plain(data=data).gunzip(7) == b"onetwo!"
        with pytest.raises(BadRecord, match="more than 6 bytes"):
            plain(data=data).gunzip(6)


@pytest.mark.parametrize("compress", [gzip.compress, zlib.compress])
@pytest.mark.parametrize(
    "trailer",
    [b"x^2", bytes.fromhex("78010000"), b"\x1f", b"\n\x1f\x8b", b"END", zlib.compress(b"cut")[:-1]],
    ids=bytes.hex,
)
def test_gunzip_ignores_a_trailer_that_is_not_a_complete_stream(compress, trailer):
    assert plain(data=compress(b"one") + trailer).gunzip() == b"one"
    assert plain(data=compress(b"one") + b"\n" + compress(b"two") + trailer).gunzip() == b"onetwo"


@pytest.mark.parametrize("compress", [gzip.compress, zlib.compress])
def test_gunzip_rejects_a_damaged_adjacent_gzip_member(compress):
    member = gzip.compress(b"last")
    for start in (compress(b"one"), compress(b"one") + b"\n" + compress(b"two")):
        with pytest.raises(BadRecord, match="truncated"):
            plain(data=start + member[:-1]).gunzip()
        with pytest.raises(BadRecord, match="incorrect data check"):
            plain(data=start + member[:-8] + bytes(8)).gunzip()


@pytest.mark.parametrize("padding", [b"", bytes(100)], ids=len)
def test_gunzip_passes_zlib_a_linear_amount_of_input(padding, monkeypatch):
    sizes, create = [], zlib.decompressobj

    class Counting:
        def __init__(self, wbits):
            self._stream = create(wbits)

        def __getattr__(self, name):
            return getattr(self._stream, name)

        def decompress(self, data, limit):
            sizes.append(len(data))
            return self._stream.decompress(data, limit)

    def count_input_bytes(streams):
        sizes.clear()
        assert plain(data=(zlib.compress(b"a") + padding) * streams).gunzip() == b"a" * streams
        return sum(sizes)

    monkeypatch.setattr(zlib, "decompressobj", Counting)
    assert count_input_bytes(16_000) < 2.5 * count_input_bytes(8_000)


def test_gunzip_skips_ten_megabytes_of_padding():
    stream, padding = zlib.compress(b"a"), b"\0\n" * (5 << 20)
    assert plain(data=stream + padding + stream).gunzip() == b"aa"
    assert plain(data=stream + padding + b"END").gunzip() == b"a"


def test_gunzip_rejects_plain_and_truncated_data():
    with pytest.raises(BadRecord, match="neither gzip nor zlib"):
        plain().gunzip()
    whole = gzip.compress(b"order")
    for size in range(len(whole)):
        with pytest.raises(BadRecord, match="truncated"):
            plain(data=whole[:size]).gunzip()


@pytest.mark.parametrize("make", [plain, lambda: record_of(entry(0))])
def test_a_record_has_the_whole_interface_of_the_powertools_record(make):
    ours = make()
    theirs = KinesisStreamRecord(copy.deepcopy(ours.to_event()))
    for name in (each for each in dir(theirs) if not each.startswith("_")):
        expected, actual = getattr(theirs, name), getattr(ours, name)
        assert callable(actual) if callable(expected) else actual == expected
    assert isinstance(ours, KinesisStreamRecord)
    assert (ours, theirs) == (theirs, ours)
    assert ({**ours}, len(ours), list(ours)) == ({**theirs}, len(theirs), list(theirs))
    assert ("kinesis" in ours, "other" in ours, ours.get("other", 1)) == (True, False, 1)
    ours.tenant = ours.raw_event["tenant"] = "acme"
    assert ours.tenant == ours["tenant"] == "acme"


def test_inner_records_have_distinct_event_ids_that_survive_an_event():
    inner = [record_of(entry(0)).inner(number, "key", b"same") for number in range(3)]
    ids = [each.event_id for each in inner]
    assert len(set(ids)) == 3
    for others in (
        [record_of(each.to_event()) for each in inner],
        [record_of(entry(0, "key", b"same", subSequenceNumber=number)) for number in range(3)],
        [record_of(inner[1].to_event()).with_sub_sequence_number(number) for number in range(3)],
    ):
        assert others == inner
        assert [each.event_id for each in others] == ids


@pytest.mark.parametrize(
    "make", [lambda: plain(source_arn=CONSUMER_ARN), lambda: record_of(entry(0))]
)
def test_a_copy_keeps_the_entry_the_value_and_the_order_key(make):
    record = make().with_value(7).with_order_key("row-1")
    for other in (copy.copy(record), copy.deepcopy(record), pickle.loads(pickle.dumps(record))):
        assert (other, other.value, other.order_key) == (record, 7, "row-1")
        assert other.to_event() == record.to_event()


def test_a_misspelled_attribute_fails_mypy(tmp_path):
    require_library("mypy")
    # The module alone is enough, and following its imports would take many seconds.
    shutil.copy(inspect.getfile(Record), tmp_path / "record.py")
    (tmp_path / "handler.py").write_text(
        "from record import Record\n"
        "def handle(record: Record) -> str:\n"
        "    return record.event_id + record.aws_region + record.partiton_key\n"
    )
    command = [sys.executable, "-m", "mypy", "--no-site-packages", "--follow-imports=silent"]
    result = subprocess.run(
        [*command, "handler.py"], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert '"Record" has no attribute "partiton_key"' in result.stdout
    assert "Found 1 error" in result.stdout


def test_json_can_parse_fractions_as_decimals():
    order = plain(data=b'{"price": 19.90, "count": 2}').json(parse_float=Decimal)
    assert TypeSerializer().serialize(order)["M"] == {"price": {"N": "19.90"}, "count": {"N": "2"}}
    for data in (b"{", b"1e99999999999999999999"):
        with pytest.raises(BadRecord):
            plain(data=data).json(parse_float=Decimal)
