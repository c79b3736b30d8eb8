from tools.cli_reference import PAGE, page


def test_the_reference_matches_the_parsers():
    assert PAGE.read_text(encoding="utf-8") == page(), "run `make format`"


def test_deprecated_commands_and_flags_are_not_listed():
    text = page()
    assert "### shardlane redrive" in text
    assert "--processes" not in text
    assert "--parking-bucket" not in text


def test_defaults_and_option_groups_are_listed():
    text = page()
    assert "(default: polling)" in text
    assert "**Options for `--sweep`**" in text
