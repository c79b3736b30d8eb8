"""Checks documented commands with the real argument parsers, without running them."""

import argparse
import re
import runpy
import shlex
import subprocess
import sys
import tomllib
from contextlib import suppress
from functools import cache
from pathlib import Path
from unittest import mock

from shardlane_cli.main import parser as shardlane_parser
from shardlane_lab.cli.main import parser as lab_parser
from tests.e2e.docs.blocks import ROOT
from tests.support.full_setup import AWS_CLI, CLIENTS, require_library, require_path

SHELL_TOOLS = {".", "cat", "cd", "cp", "export", "git", "jq", "mkdir", "sed", "source"}
CDK_COMMANDS = {"bootstrap", "deploy", "destroy", "diff", "synth"}
JQ_PROGRAM = re.compile(r"\bjq [-\w ]*'[^']*'")
"""Matches jq with its quoted program, which can span several lines."""


def commands(text):
    """The words of each command, without variable assignments and redirections."""
    text = JQ_PROGRAM.sub(lambda match: match[0].replace("\n", " "), text)
    for line in text.replace("\\\n", " ").splitlines():
        words = []
        for word in [*shlex.split(line, comments=True), ";"]:
            if word in (";", "|", "&&", "&"):
                if words:
                    yield words[: words.index(">")] if ">" in words else words
                words = []
            elif words or not re.match(r"\w+=", word):
                words.append(word)


def check(text):
    """Fails unless every command is valid and at least one of them was checked."""
    checked = [words for words in commands(text) if words[0] not in SHELL_TOOLS]
    assert checked, "the block has no command to check"
    for program, *arguments in checked:
        PROGRAMS[Path(program).name](arguments)


@cache
def _aws_services():
    """Import the AWS CLI from the clients' environment, and return its table of commands."""
    require_path(AWS_CLI)
    (packages,) = CLIENTS.glob("lib/python*/site-packages")
    with mock.patch.object(sys, "path", [*sys.path, str(packages)]):
        from awscli.clidriver import create_clidriver

        return create_clidriver().create_help_command().command_table


def _aws(arguments):
    services = _aws_services()  # This makes awscli importable.
    from awscli.argparser import ArgTableArgParser

    service, operation, *options = arguments
    command = services[service].create_help_command().command_table[operation]
    if operation == "wait":
        command = command.subcommand_table[options.pop(0)]
    _, rest = ArgTableArgParser(command.arg_table).parse_known_args(options)
    assert set(rest[::2]) <= {"--output", "--profile", "--query", "--region"}


def _cdk(arguments):
    assert arguments[0] == "aws-cdk@latest"
    assert arguments[1] in CDK_COMMANDS


def _sam(arguments):
    assert arguments[0] == "deploy"
    template = (ROOT / "examples/sam/template.yaml").read_text(encoding="utf-8")
    for override in arguments[arguments.index("--parameter-overrides") + 1 :]:
        assert f"\n  {override.partition('=')[0]}:" in template


def _terraform(arguments):
    assert arguments[0] in ("apply", "init", "plan", "show") or arguments[:2] == ["state", "rm"]
    module = "".join(each.read_text("utf-8") for each in (ROOT / "deploy/terraform").glob("*.tf"))
    for kind, name in re.findall(r"module\.\w+\.(\w+)\.(\w+)", " ".join(arguments)):
        assert f'resource "{kind}" "{name}"' in module
    example = (ROOT / "examples/terraform/main.tf").read_text(encoding="utf-8")
    for name in re.findall(r"-var (\w+)=", " ".join(arguments)):
        assert f'variable "{name}"' in example


def _make(arguments):
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    for argument in arguments:
        name, equals, _ = argument.partition("=")
        assert (f"\n{name} ?=" if equals else f"\n{name}:") in makefile


def _pip(arguments):
    assert arguments[0] == "install"
    requirements = [each for each in arguments[1:] if each != "--upgrade"]
    if requirements[0] == "-r":
        assert (ROOT / requirements[1]).is_file()
        return
    if requirements[0] == "--target":
        assert "--upgrade" in arguments, "pip would keep the release that is in the folder"
        del requirements[:2]
    for requirement in requirements:
        name, extras = re.match(r"([^\[ ]+)(?:\[(.+)\])?", requirement).groups()
        assert not name.startswith("shardlane") or " @ " in requirement, "it is not on PyPI"
        project = ROOT / ("lab" if name.endswith("lab") else ".") / "pyproject.toml"
        offered = tomllib.loads(project.read_text("utf-8"))["project"]["optional-dependencies"]
        assert extras is None or set(extras.split(",")) <= set(offered)


def _uv(arguments):
    """uv resolves nothing here, but it rejects an unknown option or platform."""
    require_library("uv")
    command = [sys.executable, "-m", "uv", *arguments, "--offline", "--help"]
    subprocess.run(command, capture_output=True, check=True)


def _psql(arguments):
    parser = argparse.ArgumentParser()
    for flag in ("-A", "-t"):
        parser.add_argument(flag, action="store_true")
    for option in ("-c", "-d"):
        parser.add_argument(option, required=True)
    parser.parse_args(arguments)


class Parsed(BaseException):
    """Stops a script as soon as it has parsed its arguments."""


def _python(arguments):
    module, *options = arguments[1:] if arguments[0] == "-m" else arguments
    if module in ("venv", "zipfile", "send.py"):  # The reader writes send.py.
        return
    if module == "pytest":
        paths = {each for each in options if "/" in each}
        paths.discard("tests/functions/billing")  # The reader creates this folder.
        assert all((ROOT / path).exists() for path in paths)
        return
    script = ROOT / (module.removesuffix(".py").replace(".", "/") + ".py")
    if "parse_args(" not in script.read_text(encoding="utf-8"):
        assert not options
        return
    parse_args = argparse.ArgumentParser.parse_args

    def parse_and_stop(parser, *_):
        parse_args(parser, options)
        raise Parsed

    with (
        mock.patch.object(argparse.ArgumentParser, "parse_args", parse_and_stop),
        mock.patch.object(sys, "argv", [str(script), *options]),
        suppress(Parsed),
    ):
        runpy.run_path(str(script), run_name="__main__")


PROGRAMS = {
    "aws": _aws,
    "make": _make,
    "npx": _cdk,
    "pip": _pip,
    "psql": _psql,
    "pytest": lambda arguments: _python(["pytest", *arguments]),
    "python": _python,
    "python3": _python,
    "sam": _sam,
    "shardlane": lambda arguments: shardlane_parser(arguments[0]).parse_args(arguments),
    "shardlane-lab": lambda arguments: lab_parser().parse_args(arguments),
    "terraform": _terraform,
    "uv": _uv,
}
