"""Users' files: encodings, error locations and limits."""

import io
import json

import pytest

from shardlane_cli.common.files import (
    MAX_DEPTH,
    InputError,
    read_json,
    read_json_lines,
    read_text,
    read_toml,
    read_yaml,
)


def read_only_line(path):
    ((_, value),) = read_json_lines(path)
    return value


SAMPLES = {
    read_json: '{\n"name": "Zoë",\n"sizes": [1, 2]\n}\n',
    read_only_line: '\n{"name": "Zoë", "sizes": [1, 2]}\n\n',
    read_toml: 'name = "Zoë"\nsizes = [1, 2]\n',
    read_yaml: "name: Zoë\nsizes:\n- 1\n- 2\n",
}
DEEP = "[" * 2000 + "]" * 2000
ALIASES = "a0: &a0 [1]\n" + "".join(
    f"a{n + 1}: &a{n + 1} [{', '.join([f'*a{n}'] * 10)}]\n" for n in range(9)
)
ALIAS_CHAIN = "a0: &a0 []\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}]\n" for n in range(200))


@pytest.fixture
def path(tmp_path):
    return tmp_path / "input"


@pytest.mark.parametrize("read", SAMPLES)
def test_encoding_and_line_endings_do_not_change_the_result(read, path):
    for encoding in ("utf-8", "utf-16-le", "utf-16-be", "utf-32-le"):
        for bom in ("", "\ufeff"):
            for ending in ("\n", "\r\n", "\r"):
                path.write_bytes((bom + SAMPLES[read].replace("\n", ending)).encode(encoding))
                assert read(path) == {"name": "Zoë", "sizes": [1, 2]}, (encoding, bom, ending)


@pytest.mark.parametrize(
    ("read", "text", "line", "problem"),
    [
        (read_json, '{\n"a": 1,}', 2, "trailing comma"),
        (read_json, "{\n// note\n}", 2, "comments are not allowed"),
        (read_json, "", 1, "empty"),
        (read_json, '{"a": "NaN",\n"b": Infinity}', 2, "Infinity is not a valid number"),
        (read_json, "[\n" + "9" * 5000 + "]", 2, "digits"),
        (read_json, f'{{"a": "\\\\",\n"b": {DEEP}}}', 2, "nested more than 100"),
        (read_only_line, "{}\n\n{oops}\n", 3, "invalid JSON"),
        (read_only_line, f"{{}}\n{DEEP}\n", 2, "nested"),
        (read_toml, "a = 1\nb = \n", 2, "invalid TOML"),
        (read_toml, "a = 1\nb = [\n", 2, "invalid TOML"),
        (read_toml, f"a = 1\nb = {DEEP}", 2, "nested"),
        (read_toml, "b = " + "[" * 100 + "]" * 100, 1, "nested"),
        (read_toml, "a = 1\nb" + ".b" * 50_000 + " = 1", 2, "nested"),
        (read_yaml, "a: 1\nb: c: d\n", 2, "invalid YAML"),
        (read_yaml, "a: 1\nb: \x1b\n", 2, r"'\x1b' is not allowed"),
        (read_yaml, f"a: 1\nb: {DEEP}", 2, "nest"),  # some libyaml versions object first
        (read_yaml, "- " * 2000, 1, "nested"),
        (read_yaml, "a:\n\tb: 1", 2, "a tab"),
        (read_toml, "a =\xa01", 1, "a no-break space"),
        (read_yaml, "a: &a [*a]", 1, "nested"),
        (read_yaml, ALIAS_CHAIN, 100, "nested"),
        (read_yaml, ALIASES, 7, "more than 250,000 values"),
    ],
    ids=lambda value: ascii(value)[:24] if isinstance(value, str) else None,
)
@pytest.mark.usefixtures("without_collector")
def test_an_error_names_the_file_the_line_and_the_cause(read, text, line, problem, path):
    path.write_text(text)
    with pytest.raises(InputError) as raised:
        read(path)
    assert str(raised.value).startswith(f"{path}:{line}: ")
    assert problem in raised.value.problem


@pytest.mark.parametrize("read", SAMPLES)
def test_a_legacy_encoding_is_reported_with_its_line(read, path):
    path.write_bytes(b"\n" * 20_000 + "Zoë!".encode("cp1252"))
    with pytest.raises(InputError, match=":20001: byte 0xeb is not valid UTF-8"):
        read(path)


@pytest.mark.parametrize("read", SAMPLES)
def test_missing_and_oversized_files_are_rejected(read, path):
    with pytest.raises(InputError, match="No such file"):
        read(path)
    with path.open("wb") as file:
        file.truncate(3 * 1024**3)  # sparse
    with pytest.raises(InputError, match="larger than the limit"):
        read(path)
    path.unlink()


@pytest.mark.parametrize("read", [read_json, read_yaml])
def test_nesting_up_to_the_limit_and_brackets_in_strings_are_accepted(read, path):
    value = '"\\' + "[{" * 200
    for _ in range(MAX_DEPTH):
        value = ["", value]
    path.write_text(json.dumps(value))
    assert read(path) == value


def test_a_partial_last_line_is_skipped_only_on_request(path):
    path.write_text('{"a": 1}\n{"a"')
    assert list(read_json_lines(path, allow_partial_end=True)) == [(1, {"a": 1})]
    with pytest.raises(InputError, match=":2: "):
        list(read_json_lines(path))


def test_standard_input_has_the_same_limit(monkeypatch):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"x" * 2000)))
    with pytest.raises(InputError, match=r"standard input: .* limit of 1 KiB"):
        read_text("-", max_bytes=1024)
